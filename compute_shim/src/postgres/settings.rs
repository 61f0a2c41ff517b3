//! Configuration settings.

use core::ffi::{CStr, c_char, c_int, c_void};
use core::sync::atomic::{AtomicPtr, Ordering::Relaxed};
use core::{ptr, slice};
use std::sync::OnceLock;

use super::checks::{self, check};
use super::table::{Field, declare};
use super::{Opaque, Text, bytes};

type CheckHook = unsafe extern "C" fn(*mut Text, Opaque, c_int) -> bool;
type RealCheckHook = unsafe extern "C" fn(*mut f64, Opaque, c_int) -> bool;
type ShowHook = extern "C" fn() -> Text;
type Define = unsafe extern "C" fn(
    Text,
    Text,
    Text,
    *mut *mut c_char,
    Text,
    c_int,
    c_int,
    Option<CheckHook>,
    Opaque,
    Option<ShowHook>,
);

declare! {
    headers { "commands/variable.h" "utils/guc.h" "utils/guc_hooks.h" "utils/guc_tables.h" "utils/timestamp.h" }
    symbols {
        GetConfigOption: unsafe extern "C" fn(Text, bool, bool) -> Text;
        SetConfigOption: unsafe extern "C" fn(Text, Text, c_int, c_int);
        set_config_option: unsafe extern "C" fn(Text, Text, c_int, c_int, c_int, bool, c_int, bool) -> c_int;
        GetConfigOptionFlags: unsafe extern "C" fn(Text, bool) -> c_int;
        DefineCustomStringVariable: Define;
        GetNumConfigOptions: unsafe extern "C" fn() -> c_int, in ..16;
        get_sorted_array = get_guc_variables: unsafe extern "C" fn() -> *mut Opaque, in ..16;
        get_guc_variables: unsafe extern "C" fn(*mut c_int) -> *const Opaque, in 16..;
        check_random_seed: RealCheckHook;
        EstimateGUCStateSpace: unsafe extern "C" fn() -> usize;
        SerializeGUCState: unsafe extern "C" fn(usize, *mut u8);
        ReportChangedGUCOptions: unsafe extern "C" fn();
        ResetAllOptions: unsafe extern "C" fn();
        PgReloadTime: *const i64;
    }
    constants {
        DEBUG5: c_int = 10;
        GUC_ACTION_SET: c_int = 0;
        GUC_NO_SHOW_ALL: c_int = 4;
        PGC_INTERNAL: c_int = 0;
        PGC_SIGHUP: c_int = 2;
        PGC_USERSET: c_int = 6;
        PGC_S_DEFAULT: c_int = 0;
        PGC_S_FILE: c_int = 3;
        PGC_S_ARGV: c_int = 4;
        PGC_S_GLOBAL: c_int = 5;
        PGC_S_DATABASE_USER: c_int = 8;
        PGC_S_CLIENT: c_int = 9;
        PGC_S_OVERRIDE: c_int = 10;
        pub(crate) PGC_S_SESSION: c_int = 13;
    }
    versioned {
        PLACEHOLDER: c_int = "GUC_CUSTOM_PLACEHOLDER" [0x80, 0x200, 0x200, 0x200, 0x200];
        REAL_CHECK_HOOK_AT: usize = "SETTING_OFFSET(real, check_hook)" [144, 176, 176, 176, 184];
    }
    fields {
        NAME: Text = config_generic.name [0; 5];
        CONTEXT: c_int = config_generic.context [8; 5];
        SETTER: u32 = config_generic.srole [60; 5];
        FLAGS: c_int = config_generic.flags [32; 5];
        SOURCE: c_int = config_generic.source [44; 5];
        RESET_SOURCE: c_int = config_generic.reset_source [48; 5];
    }
    facts { "fits<decltype(config_real::check_hook), Function<bool, double *, void *, int>>" }
}

const REAL_CHECK_HOOK: Field<Option<RealCheckHook>> = Field::new(REAL_CHECK_HOOK_AT.0);

/// Who may change a setting.
#[repr(i32)]
pub(crate) enum Context {
    Nobody = PGC_INTERNAL,
    Configuration = PGC_SIGHUP,
    User = PGC_USERSET,
}

/// Refers to a setting. A built-in one is static, and a placeholder lives until a library defines its name.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub(crate) struct Setting(pub(super) *mut c_void);

// SAFETY: only the main thread uses settings.
unsafe impl Send for Setting {}
// SAFETY: as above.
unsafe impl Sync for Setting {}

impl Setting {
    fn c_name(&self) -> &CStr {
        // SAFETY: every setting has a name.
        unsafe { CStr::from_ptr(*NAME.of(self.0)) }
    }

    fn source(&self) -> c_int {
        // SAFETY: the setting is live.
        unsafe { *SOURCE.of(self.0) }
    }

    pub fn name(&self) -> &[u8] {
        self.c_name().to_bytes()
    }

    pub fn value(&self) -> &[u8] {
        value(self.c_name())
    }

    /// Whether the current role could assign the present value. Needs a transaction.
    pub fn can_be_set_again(&self) -> bool {
        let (name, value) = (
            self.c_name().as_ptr(),
            super::memory::c_string(self.value()).as_ptr(),
        );
        // SAFETY: two C strings. This only checks; a superuser passes the check of privileges in any context.
        unsafe {
            set_config_option(
                name,
                value,
                PGC_USERSET,
                PGC_S_SESSION,
                GUC_ACTION_SET,
                false,
                DEBUG5,
                false,
            ) != 0
        }
    }

    pub fn needs_privilege(&self) -> bool {
        // SAFETY: the setting is live.
        unsafe { *CONTEXT.of(self.0) != PGC_USERSET }
    }

    /// The role that has assigned the value.
    pub fn setter(&self) -> u32 {
        // SAFETY: the setting is live.
        unsafe { *SETTER.of(self.0) }
    }

    /// Whether the value is from `ALTER ROLE` or `ALTER DATABASE`.
    pub fn is_from_catalog(&self) -> bool {
        (PGC_S_GLOBAL..=PGC_S_DATABASE_USER).contains(&self.source())
    }

    pub fn is_set_by_session(&self) -> bool {
        self.source() == PGC_S_SESSION
    }

    pub fn has_default(&self) -> bool {
        // SAFETY: the setting is live.
        unsafe { *RESET_SOURCE.of(self.0) != PGC_S_DEFAULT }
    }

    /// Whether the value follows the server's configuration.
    pub fn is_configured(&self) -> bool {
        self.source() <= PGC_S_ARGV
    }

    /// Whether the value is from the startup packet.
    pub fn is_from_client(&self) -> bool {
        self.source() == PGC_S_CLIENT
    }

    /// Whether it is a custom setting that neither a library nor the server's configuration defines.
    pub fn is_placeholder(&self) -> bool {
        self.is_custom() && !matches!(self.source(), PGC_S_FILE | PGC_S_ARGV)
    }

    fn is_custom(&self) -> bool {
        // SAFETY: the setting is live.
        unsafe { *FLAGS.of(self.0) & PLACEHOLDER.get() != 0 }
    }

    /// Gives a placeholder its saved value or none, also for `RESET`. No transaction may be open.
    pub fn replace_default(&self, saved: Option<&Saved>) {
        let name = self.c_name();
        let (value, source) = saved.map_or((ptr::null(), PGC_S_DEFAULT), |saved| {
            (super::memory::c_string(&saved.value).as_ptr(), saved.source)
        });
        // SAFETY: the setting is live. The reset lowers its source, so that any other can replace the value.
        unsafe {
            *RESET_SOURCE.of(self.0) = PGC_S_DEFAULT;
            set(name, None);
            SetConfigOption(name.as_ptr(), value, PGC_SIGHUP, source);
        }
    }

    /// The order of `guc_name_compare`.
    fn order(&self, other: &Setting) -> core::cmp::Ordering {
        let key = |byte: &u8| byte.to_ascii_lowercase() as c_char;
        self.name().iter().map(key).cmp(other.name().iter().map(key))
    }
}

/// The value of a custom setting that no library defines.
pub(crate) struct Saved {
    pub name: Vec<u8>,
    value: Vec<u8>,
    source: c_int,
}

impl Saved {
    /// It raises no error.
    pub fn of_custom(setting: &Setting) -> Option<Saved> {
        setting.is_custom().then(|| Saved {
            name: setting.name().to_vec(),
            value: setting.value().to_vec(),
            source: setting.source(),
        })
    }
}

/// When the configuration was last read. A backend inherits the postmaster's value.
pub(crate) fn reload_time() -> i64 {
    // SAFETY: a static variable.
    unsafe { PgReloadTime.read() }
}

/// The array that Postgres 15 searches, and sorts whenever it adds a placeholder. Later versions have a hash table.
fn sorted_array() -> Option<*mut [Setting]> {
    // SAFETY: both read a static variable.
    let (first, count) = unsafe { (get_sorted_array.find()?(), GetNumConfigOptions()) };
    Some(ptr::slice_from_raw_parts_mut(first.cast(), count as usize))
}

/// All settings, including those that `pg_settings` hides. The list must not be kept after the hook returns.
pub(crate) fn all<'a>() -> &'a [Setting] {
    // SAFETY: each array has that many entries.
    unsafe {
        if let Some(array) = sorted_array() {
            return &*array;
        }
        let mut count = 0;
        let list = get_guc_variables(&raw mut count);
        slice::from_raw_parts(list.cast(), count as usize)
    }
}

/// Those that the session has set. Pooled backends call it after each transaction.
pub(crate) fn set_by_session(all: &[Setting]) -> impl Iterator<Item = &Setting> {
    let offset = SOURCE.offsets.get();
    // SAFETY: the settings are live.
    all.iter().filter(
        move |setting| unsafe { *setting.0.wrapping_byte_add(offset).cast::<c_int>() } == PGC_S_SESSION,
    )
}

pub(crate) fn find<'a>(name: &[u8]) -> Option<&'a Setting> {
    all()
        .iter()
        .find(|setting| setting.name().eq_ignore_ascii_case(name))
}

pub(crate) fn is_placeholder(name: &CStr) -> bool {
    // SAFETY: a C string. An unknown name has no flags.
    unsafe { GetConfigOptionFlags(name.as_ptr(), true) & PLACEHOLDER.get() != 0 }
}

/// Does nothing if a library has reserved the name's prefix. Invalidates the result of [`all`].
pub(crate) fn create_placeholder(name: &CStr) {
    // SAFETY: a C string. This only checks whether a RESET would succeed.
    unsafe {
        set_config_option(
            name.as_ptr(),
            ptr::null(),
            PGC_USERSET,
            PGC_S_SESSION,
            GUC_ACTION_SET,
            false,
            DEBUG5,
            false,
        )
    };
}

/// Replaces a byte in the name of each placeholder for which `change` returns an offset and the new byte.
///
/// Since 16, the hash table's key is that same string, and the entry keeps its first hash. So a lookup finds the
/// placeholder only while it has its first name. It does nothing after a failed check.
pub(crate) fn rename_placeholders(mut change: impl FnMut(&Setting) -> Option<(usize, u8)>) {
    if checks::failed().is_some() {
        return;
    }
    for setting in all().iter().filter(|setting| setting.is_placeholder()) {
        if let Some((offset, byte)) = change(setting) {
            assert!(offset < setting.name().len());
            // SAFETY: a placeholder owns a heap copy of its name.
            unsafe {
                (*NAME.of(setting.0))
                    .cast_mut()
                    .cast::<u8>()
                    .add(offset)
                    .write(byte)
            };
        }
    }
    if let Some(array) = sorted_array() {
        // SAFETY: the array is on the heap, and not in use.
        unsafe { &mut *array }.sort_by(Setting::order);
    }
}

/// Checks that [`rename_placeholders`] can hide and reveal a placeholder. It leaves one with a space in its name.
pub(crate) fn check_renaming() {
    let (name, dot, subject) = (c"lakebed.rename_check", "lakebed".len(), "custom settings");
    create_placeholder(name);
    let own = find(name.to_bytes()).map(|setting| setting.0);
    let is_sorted = all().is_sorted_by(|left, right| left.order(right).is_le());
    check(is_sorted && is_placeholder(name), subject);
    for byte in *b" . " {
        rename_placeholders(|setting| (Some(setting.0) == own).then_some((dot, byte)));
        check(is_placeholder(name) == (byte == b'.'), subject);
    }
}

/// A setting's value, which the next call may overwrite.
pub(crate) fn value<'a>(name: &CStr) -> &'a [u8] {
    // SAFETY: it returns null or a C string, and with these arguments raises no error.
    unsafe { bytes(GetConfigOption(name.as_ptr(), true, false)) }
}

/// Bytes that change with the value or source of any setting. `None` in Postgres 15, where [`all`] is cheaper: later versions
/// sort that list for each call.
pub(crate) fn summary<'a>() -> Option<&'a [u8]> {
    // SAFETY: the buffer has the size that Postgres asks for.
    sorted_array().is_none().then(|| unsafe {
        // Older minor releases omit the role.
        let (size, role) = (EstimateGUCStateSpace(), value(c"role"));
        let buffer = super::memory::allocate(size + role.len());
        buffer[size..].copy_from_slice(role);
        SerializeGUCState(size, buffer.as_mut_ptr());
        &*buffer
    })
}

/// Sends ParameterStatus for the settings that have changed.
pub(crate) fn report_changes() {
    // SAFETY: it only sends messages.
    unsafe { ReportChangedGUCOptions() }
}

/// Sets a value as if it had come in the startup packet. Needs a transaction.
pub(crate) fn set_default(name: &CStr, value: &CStr) {
    // SAFETY: two C strings.
    unsafe { SetConfigOption(name.as_ptr(), value.as_ptr(), PGC_USERSET, PGC_S_CLIENT) }
}

/// `SET` or `RESET`, with the current role's privileges. Needs a transaction.
pub(crate) fn set(name: &CStr, value: Option<&CStr>) {
    // SAFETY: a C string, and another or null.
    unsafe {
        SetConfigOption(
            name.as_ptr(),
            value.map_or(ptr::null(), CStr::as_ptr),
            PGC_USERSET,
            PGC_S_SESSION,
        )
    }
}

/// `RESET ALL`, and the roles too. Needs a transaction.
pub(crate) fn reset_all() {
    set(c"session_authorization", None);
    set(c"role", None);
    // SAFETY: it has no arguments.
    unsafe { ResetAllOptions() }
}

/// Gives a setting of the server a value that no reload changes in this process or its children.
pub(crate) fn fix(name: &CStr, value: &CStr) {
    // SAFETY: two C strings.
    unsafe { SetConfigOption(name.as_ptr(), value.as_ptr(), PGC_SIGHUP, PGC_S_OVERRIDE) }
}

/// Calls `notify` for every way to set `seed`.
pub(crate) fn watch_seed(notify: fn()) {
    static NOTIFY: OnceLock<fn()> = OnceLock::new();
    unsafe extern "C" fn on_seed(value: *mut f64, extra: Opaque, source: c_int) -> bool {
        NOTIFY.get().expect("set with the hook")();
        // SAFETY: the caller's arguments.
        unsafe { check_random_seed(value, extra, source) }
    }
    NOTIFY.get_or_init(|| notify);
    // SAFETY: the setting is in a static, writable array, and is of the type real.
    let is_hooked = find(b"seed").is_some_and(|seed| unsafe {
        let hook = REAL_CHECK_HOOK.of(seed.0);
        let is_original = (*hook).is_some_and(|hook| ptr::fn_addr_eq(hook, *check_random_seed));
        if is_original {
            *hook = Some(on_seed);
        }
        is_original
    });
    check(is_hooked, "the setting seed");
}

/// Where Postgres keeps the value of a setting of the shim.
pub(crate) struct Variable(AtomicPtr<c_char>);

impl Variable {
    pub const fn new() -> Variable {
        Variable(AtomicPtr::new(c"".as_ptr().cast_mut()))
    }

    /// The value, until the setting changes.
    pub fn get(&self) -> &CStr {
        // SAFETY: the default is not null, so each value is a C string.
        unsafe { CStr::from_ptr(self.0.load(Relaxed)) }
    }
}

/// Defines a text setting that `pg_settings` does not list.
pub(crate) fn define(
    name: &'static CStr,
    value: &'static Variable,
    context: Context,
    check: Option<CheckHook>,
    show: Option<ShowHook>,
) {
    let (name, empty) = (name.as_ptr(), c"".as_ptr());
    // SAFETY: all pointers are static. None of these contexts makes Postgres read a catalog.
    unsafe {
        DefineCustomStringVariable(
            name,
            empty,
            empty,
            value.0.as_ptr(),
            empty,
            context as c_int,
            GUC_NO_SHOW_ALL,
            check,
            ptr::null_mut(),
            show,
        );
    }
}
