//! Parses values from their `Debug` text. This lets a recorded run (a `Tape`) be plain text that
//! people can read, edit and compare.
//!
//! `Field::read` is the inverse of `Debug`. The macro `field_of!` implements it for enums without
//! data, and `fields_of!` for structs. An enum with fields, such as a simulator's fault injections,
//! is parsed with the functions `parts` and `field`.

use std::collections::BTreeMap;

/// A value that can be read from its `Debug` text.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be read from a tape: implement `Field` for it \
               (`field_of!` does it for an enum without data)"
)]
pub trait Field: Sized {
    /// Parses the value, or returns `None` if `text` is not its `Debug` text.
    fn read(text: &str) -> Option<Self>;
}

macro_rules! numbers {
    ($($type:ty),*) => {
        $(impl Field for $type {
            fn read(text: &str) -> Option<Self> {
                text.parse().ok()
            }
        })*
    };
}
numbers!(u8, u16, u32, u64, usize, i32, i64, bool, f64);

/// Implements `Field` for an enum without data, given the list of its variants.
#[doc(hidden)]
#[macro_export]
macro_rules! field_of {
    ($type:ty, $all:expr) => {
        impl $crate::kit::debug_parser::Field for $type {
            fn read(text: &str) -> Option<Self> {
                $all.iter().copied().find(|v| format!("{v:?}") == text)
            }
        }
    };
}
pub use field_of;

/// Implements `Field` for a struct, given the names of its fields.
#[doc(hidden)]
#[macro_export]
macro_rules! fields_of {
    ($type:ident: $($field:ident)*) => {
        impl $crate::kit::debug_parser::Field for $type {
            fn read(text: &str) -> Option<Self> {
                let (_, fields) = $crate::kit::debug_parser::parts(text)?;
                Some($type { $($field: $crate::kit::debug_parser::field(&fields, stringify!($field))?,)* })
            }
        }
    };
}
pub use fields_of;

/// Defines an enum without data, with a constant `ALL` that lists its variants.
#[doc(hidden)]
#[macro_export]
macro_rules! listed {
    ($(#[$meta:meta])* pub enum $name:ident { $($(#[$about:meta])* $variant:ident,)* }) => {
        $(#[$meta])*
        pub enum $name { $($(#[$about])* $variant,)* }
        impl $name {
            /// All variants.
            pub const ALL: &'static [$name] = &[$($name::$variant,)*];
        }
    };
}
pub use listed;

impl<T: Field> Field for Option<T> {
    fn read(text: &str) -> Option<Self> {
        if text == "None" {
            return Some(None);
        }
        T::read(text.strip_prefix("Some(")?.strip_suffix(')')?).map(Some)
    }
}

impl<T: Field> Field for Vec<T> {
    fn read(text: &str) -> Option<Self> {
        let inside = text.strip_prefix('[')?.strip_suffix(']')?;
        split(inside).into_iter().map(T::read).collect()
    }
}

impl<K: Field + Ord, V: Field> Field for BTreeMap<K, V> {
    fn read(text: &str) -> Option<Self> {
        let inside = text.strip_prefix('{')?.strip_suffix('}')?;
        let pair = |item: &str| {
            let (key, value) = item.split_once(": ")?;
            Some((K::read(key)?, V::read(value)?))
        };
        split(inside).into_iter().map(pair).collect()
    }
}

/// Splits `Name { a: 1, b: 2 }` into its name and its fields.
pub fn parts(text: &str) -> Option<(&str, Vec<(&str, &str)>)> {
    let text = text.trim();
    let Some((name, rest)) = text.split_once(" { ") else { return Some((text, Vec::new())) };
    let inside = rest.strip_suffix(" }")?;
    let fields = split(inside).into_iter().map(|f| f.split_once(": "));
    Some((name, fields.collect::<Option<_>>()?))
}

/// Parses the value of the field `name`. `fields` is the list that the function `parts` returns.
pub fn field<T: Field>(fields: &[(&str, &str)], name: &str) -> Option<T> {
    let (_, text) = fields.iter().find(|f| f.0 == name)?;
    T::read(text)
}

/// Splits a struct, tuple, list or map into its opening, such as `Some(` or `[`, and its items.
pub(crate) fn compound(text: &str) -> Option<(&str, Vec<&str>)> {
    let mut brackets = top_level(text).into_iter().filter(|it| b"{[()]}".contains(&it.1));
    let ((open, _), (close, _)) = (brackets.next()?, brackets.next()?);
    (close + 1 == text.len()).then(|| (&text[..=open], split(&text[open + 1..close])))
}

/// Splits a field or a map's entry into its name and its value.
pub(crate) fn named(item: &str) -> Option<(&str, &str)> {
    let mut colons = top_level(item).into_iter().filter(|it| it.1 == b':');
    colons.find_map(|(at, _)| Some((&item[..at], item[at..].strip_prefix(": ")?)))
}

/// Returns the position and value of each byte that is not inside brackets or quotes.
fn top_level(text: &str) -> Vec<(usize, u8)> {
    let (mut out, mut depth, mut quote) = (Vec::new(), 0_i32, None);
    let mut bytes = text.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (quote, byte) {
            (Some(_), b'\\') => _ = bytes.next(),
            (Some(_), _) => quote = quote.filter(|it| *it != byte),
            (None, b'"' | b'\'') => quote = Some(byte),
            (None, _) => {
                depth -= i32::from(matches!(byte, b'}' | b']' | b')'));
                if depth == 0 {
                    out.push((at, byte));
                }
                depth += i32::from(matches!(byte, b'{' | b'[' | b'('));
            }
        }
    }
    out
}

/// Splits `text` at the commas that are outside all brackets and quotes.
fn split(text: &str) -> Vec<&str> {
    let (mut out, mut from) = (Vec::new(), 0);
    for (at, _) in top_level(text).into_iter().filter(|it| it.1 == b',') {
        out.push(text[from..at].trim());
        from = at + 1;
    }
    let last = text[from..].trim();
    if !last.is_empty() {
        out.push(last);
    }
    out
}
