//! For `tests/headers.rs`: turns each line of the tables into a static assertion, which a C++ compiler checks.
#![allow(dead_code, reason = "the library's own test build has no tests")]

use std::ffi::c_void;
use std::fmt::Debug;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicI32, AtomicU32};

use super::table::{Status, Symbol};

/// `fits<C, Rust>` is true if the types have the same representation. A void pointer stands for any pointer.
const PRELUDE: &str = r#"
#include <cstdint>
#include <string_view>
#include <type_traits>
template <class T> using PointerTo = T *;
template <class R, class... A> using Function = R (*)(A...);
template <class R, class... A> using Variadic = R (*)(A..., ...);
template <class T> constexpr bool is_integer = (std::is_integral_v<T> || std::is_enum_v<T>) && !std::is_same_v<T, bool>;
template <class C, class R, class = void> struct Fits : std::is_same<C, R> {};
template <class C, class R> constexpr bool fits = Fits<std::remove_cv_t<std::remove_extent_t<C>>, R>::value;
template <class C, class R> struct Fits<C, R, std::enable_if_t<is_integer<C> && is_integer<R>>>
    : std::bool_constant<sizeof(C) == sizeof(R)> {};
template <class C, class R> struct Fits<C *, R *> : std::bool_constant<std::is_void_v<C> || std::is_void_v<R> || fits<C, R>> {};
template <class C, class... A, class R, class... B> struct Fits<C(A...), R(B...), std::enable_if_t<sizeof...(A) == sizeof...(B)>>
    : std::bool_constant<fits<C, R> && (fits<A, B> && ...)> {};
template <class C, class... A, class R, class... B> struct Fits<C(A..., ...), R(B..., ...)> : Fits<C(A...), R(B...)> {};
// Postgres 15 declares tree walkers without their parameters.
template <> struct Fits<bool(), bool(void *, void *)> : std::true_type {};
extern "C" {
#include "postgres.h"
}
// These would need the headers of other libraries, and affect only the end of `Port`.
#undef ENABLE_GSS
#undef USE_OPENSSL
#if PG_VERSION_NUM < 160000
#define RelFileLocator RelFileNode
#endif
// From the start of a setting. Its typed part begins with the generic one, and since 19 is inside that.
#if PG_VERSION_NUM < 190000
#define SETTING_OFFSET(type, member) offsetof(config_##type, member)
#define BUFFER_LOCK_SHARE_EXCLUSIVE BUFFER_LOCK_SHARE
#define InvalidReplOriginId InvalidRepOriginId
#else
#define SETTING_OFFSET(type, member) offsetof(config_generic, _##type.member)
#endif
"#;

/// A Rust type that has a counterpart in C++.
pub(crate) trait Spelled {
    fn spelling() -> String;
}

macro_rules! spell {
    ($($(@[$($parameter:ident)*])? $type:ty => $spelling:expr;)*) => { $(
        impl$(<$($parameter: Spelled),*>)? Spelled for $type {
            fn spelling() -> String {
                $spelling.into()
            }
        }
    )* };
}

spell! {
    () => "void";
    c_void => "void";
    bool => "bool";
    f64 => "double";
    i8 => "int8_t";
    u8 => "uint8_t";
    i16 => "int16_t";
    u16 => "uint16_t";
    i32 => "int32_t";
    u32 => "uint32_t";
    i64 => "int64_t";
    u64 => "uint64_t";
    usize => "size_t";
    AtomicI32 => "int32_t";
    AtomicU32 => "uint32_t";
    @[T] *mut T => format!("PointerTo<{}>", T::spelling());
    @[T] *const T => <*mut T>::spelling();
    @[T] &'static T => <*mut T>::spelling();
    @[T] Option<T> => T::spelling();
    @[R A] unsafe extern "C" fn(A, ...) -> R => format!("Variadic<{}, {}>", R::spelling(), A::spelling());
}

/// For functions with up to this many parameters.
macro_rules! spell_functions {
    () => {};
    ($result:ident $($parameter:ident)*) => {
        spell! {
            @[$result $($parameter)*] extern "C" fn($($parameter),*) -> $result
                => format!("Function<{}>", [$result::spelling(), $($parameter::spelling()),*].join(", "));
            @[$result $($parameter)*] unsafe extern "C" fn($($parameter),*) -> $result
                => <extern "C" fn($($parameter),*) -> $result>::spelling();
            @[$($parameter)*] unsafe extern "C" fn($($parameter),*) -> ! => <extern "C" fn($($parameter),*)>::spelling();
        }
        spell_functions!($($parameter)*);
    };
}

spell_functions!(R A B C D E F G H I J);

/// What the tables say about one major version.
#[derive(Default)]
pub(crate) struct Claims {
    pub major: u32,
    includes: String,
    assertions: String,
}

impl Claims {
    /// Some headers exist only in later versions. Without a header that it needs, an assertion fails.
    pub fn header(&mut self, path: &str) {
        self.includes += &format!("#if __has_include({path:?})\n#include {path:?}\n#endif\n");
    }

    pub fn fact(&mut self, condition: &str) {
        self.assertions += &format!("static_assert({condition}, {condition:?});\n");
    }

    pub fn value(&mut self, expression: &str, value: impl Debug) {
        let value = format!("{value:?}");
        let conversion = if value.starts_with('"') {
            "std::string_view"
        } else {
            ""
        };
        self.fact(&format!("{conversion}({expression}) == {value}"));
    }

    pub fn field<T: Spelled>(&mut self, owner: &str, member: &str, offset: usize) {
        self.value(&format!("offsetof({owner}, {member})"), offset);
        self.fact(&format!("fits<decltype({owner}::{member}), {}>", T::spelling()));
    }

    pub fn symbol<T: Spelled + Copy>(&mut self, symbol: &Symbol<T>) {
        let (name, rust) = (symbol.name(), T::spelling());
        if !(symbol.is_in)(self.major) {
            return;
        }
        if symbol.status != Status::Required {
            // A qualified name finds this stand-in only if no header declares the symbol.
            self.assertions += &format!("namespace {{ extern std::remove_pointer_t<{rust}> {name}; }}\n");
        }
        self.fact(&format!("fits<decltype(&::{name}), {rust}>"));
    }

    pub fn of(major: u32) -> Claims {
        let mut claims = Claims {
            major,
            ..Claims::default()
        };
        claims.value("PG_VERSION_NUM / 10000", major);
        super::TABLES
            .iter()
            .for_each(|table| (table.describe)(&mut claims));
        claims
    }

    /// The compiler's errors.
    pub fn check(&self, headers: &Path) -> Result<(), String> {
        let Claims {
            includes, assertions, ..
        } = self;
        let source = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            &source,
            format!("{PRELUDE}extern \"C\" {{\n{includes}}}\n{assertions}"),
        )
        .unwrap();
        let output = Command::new("c++")
            .args(["-xc++", "-std=gnu++17", "-fsyntax-only", "-w", "-I"])
            .args([headers, source.path()])
            .output()
            .expect("a C++ compiler");
        match output.status.success() {
            true => Ok(()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }
}
