//! The notation in which a module declares what it uses of Postgres.

use core::marker::PhantomData;
use core::ops::Deref;
use std::sync::OnceLock;

use super::{MAJORS, Opaque, major, program};

/// Defines `TABLE` and one item for each line. Only the first two sections are required.
///
/// ```text
/// declare! {
///     headers { "miscadmin.h" }
///     symbols {
///         MyProcPid: *const c_int;                             // a variable: MyProcPid.read()
///         GetUserId: unsafe extern "C" fn() -> u32;            // a function: GetUserId()
///         TransactionTimeout: *const c_int, in 17..;           // in other versions, find() returns None
///         walk = query_tree_walker: Walk, in ..16;             // under another name
///         ForEachLWLockHeldByMe: ForEach, is Optional;         // see Status
///     }
///     constants { PGC_SIGHUP: c_int = 2; }
///     versioned { QUERY_TAG: c_int = "T_Query" [236, 58, 66, 67, 67]; }  // QUERY_TAG.get()
///     fields { UTILITY: Opaque = Query.utilityStmt [32; 5]; }            // UTILITY.of(pointer)
///     structs { NullableDatum { value: usize, isnull: bool, } }          // all fields, with their names in C
///     facts { "sizeof(sigjmp_buf) <= 512" }
/// }
/// ```
macro_rules! declare {
    (
        headers { $($header:literal)* }
        symbols { $($symbol:ident $(= $c_name:ident)?: $type:ty $(, in $majors:expr)? $(, is $status:ident)?;)* }
        $(constants { $($visible:vis $constant:ident: $constant_type:ty = $value:expr;)* })?
        $(versioned { $($versioned:ident: $versioned_type:ty = $expression:literal $values:expr;)* })?
        $(fields { $($field:ident: $field_type:ty = $owner:ident.$member:ident $offsets:expr;)* })?
        $(structs { $($struct:ident { $($part:ident: $part_type:ty,)* })* })?
        $(facts { $($fact:literal)* })?
    ) => {
        $(
            #[allow(non_upper_case_globals, clippy::type_complexity)]
            static $symbol: $crate::postgres::table::Symbol<$type> = $crate::postgres::table::Symbol::new(
                [$(concat!(stringify!($c_name), "\0"),)? concat!(stringify!($symbol), "\0")][0],
                [$($crate::postgres::table::Status::$status,)? $crate::postgres::table::Status::Required][0],
                |_major| [$(($majors).contains(&_major),)? true][0],
            );
        )*
        $($($visible const $constant: $constant_type = $value;)*)?
        $($(
            const $versioned: $crate::postgres::table::ByMajor<$versioned_type> = $crate::postgres::table::ByMajor($values);
        )*)?
        $($(const $field: $crate::postgres::table::Field<$field_type> = $crate::postgres::table::Field::new($offsets);)*)?
        $($(
            #[repr(C)]
            #[derive(Clone, Copy)]
            struct $struct { $($part: $part_type,)* }

            #[cfg(test)]
            impl $crate::postgres::claims::Spelled for $struct {
                fn spelling() -> String {
                    stringify!($struct).to_owned()
                }
            }
        )*)?

        pub(super) static TABLE: $crate::postgres::table::Table = $crate::postgres::table::Table {
            bind: |major| {
                $($symbol.bind(major)?;)*
                Ok(())
            },
            #[cfg(test)]
            describe: |claims| {
                $(claims.header($header);)*
                $(claims.symbol(&$symbol);)*
                $($(claims.value(stringify!($constant), $constant);)*)?
                $($(claims.value($expression, $versioned.at(claims.major));)*)?
                $($(claims.field::<$field_type>(stringify!($owner), stringify!($member), $field.offsets.at(claims.major));)*)?
                $($(
                    claims.value(concat!("sizeof(", stringify!($struct), ")"), size_of::<$struct>());
                    $(claims.field::<$part_type>(stringify!($struct), stringify!($part), core::mem::offset_of!($struct, $part));)*
                )*)?
                $($(claims.fact($fact);)*)?
            },
        };
    };
}
pub(super) use declare;

/// The declarations of one module.
pub(crate) struct Table {
    /// Looks up the symbols of a major version, or names a missing one.
    pub bind: fn(u32) -> Result<(), &'static str>,
    #[cfg(test)]
    pub describe: fn(&mut super::claims::Claims),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    Required,
    /// Older minor releases lack it.
    Optional,
    /// Some versions export it without declaring it in a header.
    Undeclared,
}

/// A pointer to a function or variable of the server. Dereferencing one that was not found aborts the process.
pub(crate) struct Symbol<T> {
    /// Ends with a zero byte.
    name: &'static str,
    pub status: Status,
    pub is_in: fn(u32) -> bool,
    found: OnceLock<T>,
}

// SAFETY: it holds only an address, and each use of that is unsafe or atomic.
unsafe impl<T> Sync for Symbol<T> {}

impl<T: Copy> Symbol<T> {
    pub const fn new(name: &'static str, status: Status, is_in: fn(u32) -> bool) -> Self {
        assert!(size_of::<T>() == size_of::<Opaque>());
        Symbol {
            name,
            status,
            is_in,
            found: OnceLock::new(),
        }
    }

    pub fn name(&self) -> &'static str {
        self.name.trim_end_matches('\0')
    }

    pub fn bind(&self, major: u32) -> Result<(), &'static str> {
        if !(self.is_in)(major) {
            return Ok(());
        }
        let name = core::ffi::CStr::from_bytes_until_nul(self.name.as_bytes());
        match name.ok().and_then(program::address_of) {
            Some(address) => {
                // SAFETY: the symbol is static, and a test compares `T` with its declaration.
                self.found
                    .get_or_init(|| unsafe { core::mem::transmute_copy(&address) });
                Ok(())
            }
            None if self.status == Status::Optional => Ok(()),
            None => Err(self.name()),
        }
    }

    /// `None` if this version lacks it, or the program is no server.
    pub fn find(&self) -> Option<T> {
        self.found.get().copied()
    }
}

impl<T> Deref for Symbol<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.found.get().expect(self.name)
    }
}

/// A value for each of [`MAJORS`].
pub(crate) struct ByMajor<T>(pub [T; MAJORS.len()]);

impl<T: Copy> ByMajor<T> {
    pub fn at(&self, major: u32) -> T {
        self.0[(major - MAJORS[0]) as usize]
    }

    pub fn get(&self) -> T {
        self.at(major())
    }
}

/// A field of a structure that Postgres allocates.
pub(crate) struct Field<T> {
    pub offsets: ByMajor<usize>,
    content: PhantomData<T>,
}

impl<T> Field<T> {
    pub const fn new(offsets: [usize; MAJORS.len()]) -> Self {
        Field {
            offsets: ByMajor(offsets),
            content: PhantomData,
        }
    }

    pub fn of(&self, structure: Opaque) -> *mut T {
        structure.wrapping_byte_add(self.offsets.get()).cast()
    }
}
