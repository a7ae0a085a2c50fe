//! One-byte encoding of fieldless enums. One table defines both encoding and decoding.

/// A fieldless enum whose variants each have a one-byte tag.
pub trait Numbered: Copy + 'static {
    /// All variants.
    const ALL: &'static [Self];
    /// Returns this variant's tag.
    fn number(self) -> u8;
    /// Returns the variant with this tag, if there is one.
    fn of_number(number: u8) -> Option<Self>;
}

/// Implements `Numbered` from a table: `numbered!(Kind { 0 => This, 1 => That });`
#[macro_export]
macro_rules! numbered {
    ($name:ident { $($number:literal => $variant:ident),+ $(,)? }) => {
        impl $crate::types::variants::Numbered for $name {
            const ALL: &'static [$name] = &[$($name::$variant),+];
            fn number(self) -> u8 {
                match self {
                    $($name::$variant => $number,)+
                }
            }
            fn of_number(number: u8) -> Option<$name> {
                match number {
                    $($number => Some($name::$variant),)+
                    _ => None,
                }
            }
        }
    };
}
pub use numbered;
