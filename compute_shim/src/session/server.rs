//! The variables and functions of Postgres 15 to 18 that sessions need.

use core::cell::Cell;
use core::ffi::CStr;
use core::mem::transmute;
use core::sync::atomic::AtomicPtr;
use core::{ptr, slice};
use std::sync::OnceLock;

use libc::{c_char, c_int, c_void};

use crate::output::Methods;
use crate::real::symbol;

const DEBUG5: c_int = 10;
const ERROR: c_int = 21;
const GUC_NO_SHOW_ALL: c_int = 4;
/// Values of `GucSource`.
const PGC_S_DEFAULT: c_int = 0;
pub(super) const PGC_S_DYNAMIC_DEFAULT: c_int = 1;
const PGC_S_FILE: c_int = 3;
const PGC_S_ARGV: c_int = 4;
pub(super) const PGC_S_CLIENT: c_int = 9;
pub(super) const PGC_S_SESSION: c_int = 13;
/// `config_real` has its check hook within this many words.
const MAX_HOOK_OFFSET: usize = 24;

pub(super) type Opaque = *mut c_void;
pub(super) type Text = *const c_char;
pub(super) type AccessHook = unsafe extern "C" fn(c_int, u32, u32, c_int, Opaque);
pub(super) type NamedAccessHook = unsafe extern "C" fn(c_int, u32, Text, c_int, Opaque);
pub(super) type UtilityHook = unsafe extern "C" fn(Opaque, Text, bool, c_int, Opaque, Opaque, Opaque, Opaque);
pub(super) type AnalysisHook = unsafe extern "C" fn(Opaque, Opaque, Opaque);
type CheckHook = unsafe extern "C" fn(*mut Text, Opaque, c_int) -> bool;
pub(super) type RealCheckHook = unsafe extern "C" fn(*mut f64, Opaque, c_int) -> bool;
type Walker = unsafe extern "C" fn(Opaque, Opaque) -> bool;
type ShowHook = extern "C" fn() -> Text;
type DefineString = unsafe extern "C" fn(
    Text,
    Text,
    Text,
    *mut *mut c_char,
    Text,
    Context,
    c_int,
    Option<CheckHook>,
    Opaque,
    Option<ShowHook>,
);

/// `GucContext`: who may change a setting.
#[repr(C)]
pub(super) enum Context {
    Nobody = 0,
    Configuration = 2,
    User = 6,
}

/// The beginning of `config_generic` of `utils/guc_tables.h`.
#[repr(C)]
pub(super) struct Setting {
    name: Text,
    context_and_group: [c_int; 2],
    descriptions: [Text; 2],
    flags: c_int,
    type_and_status: [c_int; 2],
    source: Cell<c_int>,
    reset_source: Cell<c_int>,
}

impl Setting {
    pub fn name(&self) -> &[u8] {
        // SAFETY: every setting has a name.
        unsafe { CStr::from_ptr(self.name) }.to_bytes()
    }

    pub fn value(&self) -> &[u8] {
        // SAFETY: every setting has a name.
        value(unsafe { CStr::from_ptr(self.name) })
    }

    /// Whether the value is from `ALTER ROLE` or `ALTER DATABASE`.
    pub fn is_from_catalog(&self) -> bool {
        (PGC_S_ARGV + 1..PGC_S_CLIENT).contains(&self.source.get())
    }

    pub fn is_set_by_session(&self) -> bool {
        self.source.get() == PGC_S_SESSION
    }

    pub fn has_default(&self) -> bool {
        self.reset_source.get() != PGC_S_DEFAULT
    }

    /// The value's source, if that is the server's configuration.
    pub fn configured_source(&self) -> Option<c_int> {
        Some(self.source.get().max(PGC_S_DYNAMIC_DEFAULT)).filter(|&source| source <= PGC_S_ARGV)
    }

    /// Changes the source of the default, which decides whether a reload replaces it. Postgres can only raise a source.
    pub fn attribute_default(&self, source: c_int) {
        // Since 16, a list links exactly the settings whose source is not PGC_S_DEFAULT.
        assert_ne!(source, PGC_S_DEFAULT);
        self.reset_source.set(source);
        if !matches!(self.source.get(), PGC_S_DEFAULT | PGC_S_SESSION) {
            self.source.set(source);
        }
    }

    /// Whether it is a custom setting that neither a library nor the server's configuration defines.
    pub fn is_placeholder(&self) -> bool {
        self.flags & placeholder_flag() != 0 && !matches!(self.source.get(), PGC_S_FILE | PGC_S_ARGV)
    }
}

/// `GUC_CUSTOM_PLACEHOLDER` was renumbered in 16.
fn placeholder_flag() -> c_int {
    if server().count_settings_15.is_some() {
        0x80
    } else {
        0x200
    }
}

macro_rules! symbols {
    ($($field:ident = $($name:literal)|+: $type:ty;)*) => {
        pub(super) struct Server {
            $(pub $field: $type,)*
            count_settings_15: Option<CountSettings>,
            login_triggers_since_17: Option<Opaque>,
            context_of_since_16: Option<ContextOf>,
        }

        /// Looks the symbols up, in the constructor.
        pub(super) fn find() -> Option<&'static Server> {
            // SAFETY: each symbol is static, and has this type in Postgres's headers.
            let found = unsafe {
                Server {
                    $($field: core::mem::transmute_copy::<Opaque, $type>(&[$($name),+].into_iter().find_map(symbol)?),)*
                    login_triggers_since_17: symbol(c"MyDatabaseHasLoginEventTriggers"),
                    context_of_since_16: symbol(c"GetMemoryChunkContext").map(|found| transmute::<Opaque, ContextOf>(found)),
                    count_settings_15: symbol(c"GetNumConfigOptions").map(|found| transmute::<Opaque, CountSettings>(found)),
                }
            };
            Some(SERVER.get_or_init(|| found))
        }
    };
}

type ContextOf = unsafe extern "C" fn(Opaque) -> Opaque;
type CountSettings = unsafe extern "C" fn() -> c_int;

symbols! {
    methods = c"PqCommMethods": *mut *const Methods;
    access_hook = c"object_access_hook": *mut Option<AccessHook>;
    named_access_hook = c"object_access_hook_str": *mut Option<NamedAccessHook>;
    utility_hook = c"ProcessUtility_hook": *mut Option<UtilityHook>;
    analysis_hook = c"post_parse_analyze_hook": *mut Option<AnalysisHook>;
    standard_utility = c"standard_ProcessUtility": UtilityHook;
    command_tag = c"CreateCommandTag": unsafe extern "C" fn(Opaque) -> c_int;
    command_name = c"GetCommandTagName": unsafe extern "C" fn(c_int) -> Text;
    get_setting = c"GetConfigOption": unsafe extern "C" fn(Text, bool, bool) -> Text;
    set_setting = c"SetConfigOption": unsafe extern "C" fn(Text, Text, Context, c_int);
    try_setting = c"set_config_option": unsafe extern "C" fn(Text, Text, Context, c_int, c_int, bool, c_int, bool) -> c_int;
    setting_flags = c"GetConfigOptionFlags": unsafe extern "C" fn(Text, bool) -> c_int;
    reload_time = c"PgReloadTime": *const i64;
    find_statement = c"FetchPreparedStatement": unsafe extern "C" fn(Text, bool) -> Opaque;
    walk_query = c"query_tree_walker_impl" | c"query_tree_walker": unsafe extern "C" fn(Opaque, Walker, Opaque, c_int) -> bool;
    walk_expression = c"expression_tree_walker_impl" | c"expression_tree_walker": unsafe extern "C" fn(Opaque, Walker, Opaque) -> bool;
    contained_query = c"UtilityContainsQuery": unsafe extern "C" fn(Opaque) -> Opaque;
    make_boolean = c"makeBoolConst": unsafe extern "C" fn(bool, bool) -> *const c_int;
    datum_size = c"datumGetSize": unsafe extern "C" fn(usize, bool, c_int) -> usize;
    check_seed = c"check_random_seed": RealCheckHook;
    current_query = c"debug_query_string": *const Text;
    current_memory = c"CurrentMemoryContext": *const Opaque;
    message_memory = c"MessageContext": *const Opaque;
    allocate = c"palloc0": unsafe extern "C" fn(usize) -> *mut u8;
    define_string = c"DefineCustomStringVariable": DefineString;
    list_settings = c"get_guc_variables": unsafe extern "C" fn(*mut c_int) -> *const &'static Setting;
    library_bytes = c"EstimateLibraryStateSpace": unsafe extern "C" fn() -> usize;
    list_libraries = c"SerializeLibraryState": unsafe extern "C" fn(usize, *mut u8);
    load_library = c"load_file": unsafe extern "C" fn(Text, bool);
    begin_error = c"errstart": unsafe extern "C" fn(c_int, Text) -> bool;
    error_message = c"errmsg_internal": unsafe extern "C" fn(Text, ...) -> c_int;
    finish_error = c"errfinish": unsafe extern "C" fn(Text, c_int, Text) -> !;
    error_handler = c"PG_exception_stack": *mut Opaque;
    set_jump = c"__sigsetjmp" | c"sigsetjmp": Opaque;
    error_code = c"geterrcode": unsafe extern "C" fn() -> c_int;
    raise_again = c"pg_re_throw": unsafe extern "C" fn() -> !;
    forget_error = c"FlushErrorState": unsafe extern "C" fn();
    top_memory = c"TopMemoryContext": *const *const super::sequences::Memory;
    count_entries = c"hash_get_num_entries": unsafe extern "C" fn(Opaque) -> usize;
    begin_scan = c"hash_seq_init": unsafe extern "C" fn(Opaque, Opaque);
    next_entry = c"hash_seq_search": unsafe extern "C" fn(Opaque) -> Opaque;
    find_entry = c"hash_search": unsafe extern "C" fn(Opaque, *const u32, c_int, *mut bool) -> Opaque;
    relation_kind = c"get_rel_relkind": unsafe extern "C" fn(u32) -> u8;
    check_privileges = c"pg_class_aclcheck": unsafe extern "C" fn(u32, u32, u64) -> c_int;
    login_role = c"GetAuthenticatedUserId": unsafe extern "C" fn() -> u32;
    get_role = c"GetUserIdAndSecContext": unsafe extern "C" fn(*mut u32, *mut c_int);
    set_role = c"SetUserIdAndSecContext": unsafe extern "C" fn(u32, c_int);
    find_function = c"fmgr_info": unsafe extern "C" fn(u32, Opaque);
    next_value = c"nextval_internal": unsafe extern "C" fn(u32, bool) -> i64;
    is_in_transaction = c"IsTransactionState": unsafe extern "C" fn() -> bool;
    is_parallel = c"IsInParallelMode": unsafe extern "C" fn() -> bool;
    is_read_only = c"XactReadOnly": *mut bool;
    replication_origin = c"replorigin_session_origin": *const u16;
    backup_status = c"get_backup_status": unsafe extern "C" fn() -> c_int;
}

// SAFETY: the pointers are to static variables, which only the process's main thread uses.
unsafe impl Send for Server {}
// SAFETY: as above.
unsafe impl Sync for Server {}

static SERVER: OnceLock<Server> = OnceLock::new();

pub(super) fn server() -> &'static Server {
    SERVER.get().expect("found before any hook is installed")
}

/// Zeroed bytes in Postgres's current memory context. Like the lists below, they must not be kept after the hook returns.
pub(super) fn allocate<'a>(len: usize) -> &'a mut [u8] {
    // SAFETY: it returns that many bytes or raises an error.
    unsafe { slice::from_raw_parts_mut((server().allocate)(len), len) }
}

/// # Safety
/// `chunk` is from `palloc`.
pub(super) unsafe fn context_of(chunk: Opaque) -> Opaque {
    // SAFETY: in 15 the function is inline, and reads the word before the chunk.
    unsafe {
        match server().context_of_since_16 {
            Some(context_of) => context_of(chunk),
            None => *chunk.cast::<Opaque>().sub(1),
        }
    }
}

/// # Safety
/// `statement` is a raw or planned statement.
pub(super) unsafe fn command_name(statement: Opaque) -> &'static [u8] {
    // SAFETY: a statement has a tag, whose name is a static C string.
    unsafe { CStr::from_ptr((server().command_name)((server().command_tag)(statement))) }.to_bytes()
}

/// Aborts the current request.
pub(super) fn raise(message: &CStr) -> ! {
    // SAFETY: the steps of `ereport`, which does not return at this level.
    unsafe {
        (server().begin_error)(ERROR, ptr::null());
        (server().error_message)(c"%s".as_ptr(), message.as_ptr());
        (server().finish_error)(ptr::null(), 0, ptr::null())
    }
}

pub(super) fn has_statement(name: &CStr) -> bool {
    // SAFETY: a C string. With `false`, an unknown name is no error.
    !unsafe { (server().find_statement)(name.as_ptr(), false) }.is_null()
}

/// When the configuration was last read. A backend inherits the postmaster's value.
pub(super) fn reload_time() -> i64 {
    // SAFETY: a static variable.
    unsafe { *server().reload_time }
}

/// All settings, including those that `pg_settings` hides.
pub(super) fn settings<'a>() -> &'a [&'a Setting] {
    // SAFETY: the array has `count` entries. Postgres 15 takes no argument, and the C calling convention allows a spare one.
    unsafe {
        let mut count = server().count_settings_15.map_or(0, |count| count());
        let list = (server().list_settings)(&raw mut count);
        slice::from_raw_parts(list, count as usize)
    }
}

pub(super) fn setting<'a>(name: &[u8]) -> Option<&'a Setting> {
    settings()
        .iter()
        .copied()
        .find(|setting| setting.name().eq_ignore_ascii_case(name))
}

pub(super) fn is_placeholder(name: &CStr) -> bool {
    // SAFETY: a C string. An unknown name has no flags.
    unsafe { (server().setting_flags)(name.as_ptr(), true) & placeholder_flag() != 0 }
}

/// Does nothing if a library has reserved the name's prefix. Invalidates the result of [`settings`].
pub(super) fn create_placeholder(name: &CStr) {
    // SAFETY: a C string. This only checks whether a RESET would succeed.
    unsafe {
        (server().try_setting)(
            name.as_ptr(),
            ptr::null(),
            Context::User,
            PGC_S_SESSION,
            0,
            false,
            DEBUG5,
            false,
        )
    };
}

/// Replaces a byte in the name of each placeholder for which `change` returns an offset and the new byte.
///
/// Since 16, the hash table's key is that same string, and the entry keeps its first hash. So a lookup finds the
/// placeholder only while it has its first name. Postgres 15 searches a sorted array.
pub(super) fn rename_placeholders(mut change: impl FnMut(&Setting) -> Option<(usize, u8)>) {
    for setting in settings().iter().filter(|setting| setting.is_placeholder()) {
        if let Some((offset, byte)) = change(setting) {
            assert!(offset < setting.name().len());
            // SAFETY: a placeholder owns a heap copy of its name.
            unsafe { setting.name.cast_mut().cast::<u8>().add(offset).write(byte) };
        }
    }
    if let Some(count) = server().count_settings_15 {
        // The order of `guc_name_compare`.
        let key = |setting: &'static Setting| {
            setting
                .name()
                .iter()
                .map(|byte| byte.to_ascii_lowercase() as c_char)
        };
        // SAFETY: Postgres's own array on the heap, which it too sorts whenever it adds a placeholder.
        let all = unsafe {
            slice::from_raw_parts_mut(
                (server().list_settings)(ptr::null_mut()).cast_mut(),
                count() as usize,
            )
        };
        all.sort_by(|left, right| key(left).cmp(key(right)));
    }
}

/// A setting's value, which the next call may overwrite.
pub(super) fn value<'a>(name: &CStr) -> &'a [u8] {
    // SAFETY: it returns null or a C string, and with these arguments raises no error.
    unsafe {
        let value = (server().get_setting)(name.as_ptr(), true, false);
        if value.is_null() {
            &[]
        } else {
            CStr::from_ptr(value).to_bytes()
        }
    }
}

/// Makes a setting's current value its default, as if it had come in the startup packet. Needs a transaction.
pub(super) fn keep_as_default(name: &CStr) {
    let (server, name) = (server(), name.as_ptr());
    // SAFETY: Postgres copies the value before it frees any. A null value means RESET.
    unsafe {
        (server.set_setting)(
            name,
            (server.get_setting)(name, false, false),
            Context::User,
            PGC_S_CLIENT,
        );
        (server.set_setting)(name, ptr::null(), Context::User, PGC_S_SESSION);
    }
}

pub(super) fn set_default(name: &CStr, value: &CStr) {
    // SAFETY: two C strings.
    unsafe { (server().set_setting)(name.as_ptr(), value.as_ptr(), Context::User, PGC_S_CLIENT) }
}

/// Replaces the check hook of `seed`. Its offset differs between versions, so it is found by its value.
pub(super) fn hook_seed(hook: RealCheckHook) -> Option<()> {
    let settings = settings();
    let index = settings.iter().position(|setting| setting.name() == b"seed")?;
    // SAFETY: the entry points into a static, writable array of `config_real`, and is not its last element.
    unsafe {
        let words = *settings.as_ptr().add(index).cast::<*mut usize>();
        let offset =
            (0..MAX_HOOK_OFFSET).find(|&offset| *words.add(offset) == server().check_seed as usize)?;
        words.add(offset).cast::<RealCheckHook>().write(hook);
    }
    Some(())
}

pub(super) fn has_login_triggers() -> bool {
    // SAFETY: a static variable of this type.
    server()
        .login_triggers_since_17
        .is_some_and(|flag| unsafe { *flag.cast::<bool>() })
}

/// The text of the running request; empty between requests.
pub(super) fn current_query<'a>() -> &'a [u8] {
    // SAFETY: a static variable that is null or a C string.
    unsafe {
        let query = *server().current_query;
        if query.is_null() {
            &[]
        } else {
            CStr::from_ptr(query).to_bytes()
        }
    }
}

/// The file names of the libraries, in the order of their loading.
pub(super) fn library_files<'a>() -> impl Iterator<Item = &'a [u8]> + Clone {
    // SAFETY: the buffer has the size that Postgres asks for.
    let paths: &[u8] = unsafe {
        let buffer = allocate((server().library_bytes)());
        (server().list_libraries)(buffer.len(), buffer.as_mut_ptr());
        buffer
    };
    paths
        .split(|&byte| byte == 0)
        .filter(|path| !path.is_empty())
        .filter_map(|path| path.rsplit(|&byte| byte == b'/').next())
}

/// A file's name without version and extension.
pub(super) fn library_name(file: &[u8]) -> &[u8] {
    file.split(|byte| b".-".contains(byte)).next().unwrap_or_default()
}

/// Invalidates the result of [`settings`].
pub(super) fn load_library(file: &[u8]) {
    let text = allocate(file.len() + 1);
    text[..file.len()].copy_from_slice(file);
    // SAFETY: a C string.
    unsafe { (server().load_library)(text.as_ptr().cast(), false) }
}

/// Defines a text setting that `pg_settings` does not list.
pub(super) fn define(
    name: &'static CStr,
    value: &'static AtomicPtr<c_char>,
    context: Context,
    check: Option<CheckHook>,
    show: Option<ShowHook>,
) {
    let (name, empty) = (name.as_ptr(), c"".as_ptr());
    // SAFETY: all pointers are static. None of these contexts makes Postgres read a catalog.
    unsafe {
        (server().define_string)(
            name,
            empty,
            empty,
            value.as_ptr(),
            empty,
            context,
            GUC_NO_SHOW_ALL,
            check,
            ptr::null_mut(),
            show,
        );
    }
}
