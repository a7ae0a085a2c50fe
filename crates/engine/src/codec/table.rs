//! Declares the encoding of a message in one table, from which its encoder, its decoder, its
//! cluster version and its values for property tests are derived. A table in another crate gets no
//! such values.

use super::{DecodeError, Reader};
use crate::types::version::ClusterVersion;

/// Implements `Encoding<T> for Nested` for a struct or an enum `T`.
///
/// Each field is listed with its `Encoding`, in the order of the bytes. That order need not be the
/// order of the type's declaration. The compiler rejects a table that omits a field or a variant,
/// and warns of a tag that is used twice.
///
/// ```text
/// wire_table! {
///     struct Position { member: Fixed64, index: Varint }
/// }
///
/// wire_table! {
///     enum Request {
///         1 => Ping, since ClusterVersion::V1;
///         2 => Seek(position: Nested), since ClusterVersion::V1;
///         3 => Read { keys: List<ByteString, 1>, is_last: Flag }, since ClusterVersion::V2;
///     }
/// }
/// ```
///
/// An enum is encoded as a tag byte and the variant's fields. If its rows have `since`, it also
/// implements `Versioned`. The expression after `since` can use the row's fields.
///
/// A last row `verbatim Variant` names a variant whose bytes already begin with a tag. It is written
/// as it is, and the caller must recognize its tags before it uses the table's decoder.
///
/// A last row `alias PATTERN => VALUE` is for a variant without a tag of its own. It is sent as
/// `VALUE`, and so arrives as that.
#[doc(hidden)]
#[macro_export]
macro_rules! wire_table {
    (struct $name:ident { $($field:ident: $encoding:ty),+ $(,)? }) => {
        impl $crate::codec::encoding::Encoding<$name> for $crate::codec::encoding::Nested {
            #[inline]
            fn put(value: &$name, out: &mut bytes::BytesMut) {
                $(<$encoding>::put(&value.$field, out);)+
            }

            #[inline]
            fn read(
                r: &mut $crate::codec::Reader<'_>,
                _: &'static str,
            ) -> Result<$name, $crate::codec::DecodeError> {
                Ok($name {
                    $($field: <$encoding>::read(
                        r,
                        concat!(stringify!($field), " of ", stringify!($name)),
                    )?,)+
                })
            }

            $crate::in_engine_tests! {
                fn arbitrary() -> proptest::strategy::BoxedStrategy<$name> {
                    use proptest::strategy::Strategy;

                    let fields = ($(<$encoding>::arbitrary(),)+);
                    fields.prop_map(|($($field,)+)| $name { $($field),+ }).boxed()
                }
            }
        }
    };

    (enum $name:ident {
        $(
            $tag:literal => $variant:ident
            $(($inner:ident: $inner_encoding:ty))?
            $({ $($field:ident: $encoding:ty),+ $(,)? })?;
        )+
        $(verbatim $verbatim:ident;)?
        $(alias $alias:pat => $sent:expr;)?
    }) => {
        impl $crate::codec::encoding::Encoding<$name> for $crate::codec::encoding::Nested {
            fn put(value: &$name, out: &mut bytes::BytesMut) {
                match value {
                    $($name::$variant $(($inner))? $({ $($field),+ })? => {
                        bytes::BufMut::put_u8(out, $tag);
                        $(<$inner_encoding>::put($inner, out);)?
                        $($(<$encoding>::put($field, out);)+)?
                    })+
                    $($name::$verbatim(bytes) => out.extend_from_slice(bytes),)?
                    $($alias => Self::put(&$sent, out),)?
                }
            }

            #[inline]
            fn read(
                r: &mut $crate::codec::Reader<'_>,
                _: &'static str,
            ) -> Result<$name, $crate::codec::DecodeError> {
                let unknown = r.error(concat!("known tag of ", stringify!($name)));
                let tag = r.u8(concat!("tag of ", stringify!($name)))?;
                <$name as $crate::codec::table::Tagged>::read_fields(tag, r)?.ok_or(unknown)
            }

            $crate::in_engine_tests! {
                fn arbitrary() -> proptest::strategy::BoxedStrategy<$name> {
                    use proptest::strategy::{Just, Strategy, Union};

                    let variants = [$({
                        // A variant may have no fields, but an empty tuple is not a strategy.
                        let fields = (
                            Just(()),
                            $(<$inner_encoding>::arbitrary(),)?
                            $($(<$encoding>::arbitrary(),)+)?
                        );
                        let values = fields.prop_map(|((), $($inner,)? $($($field,)+)?)| {
                            $name::$variant $(($inner))? $({ $($field),+ })?
                        });
                        values.boxed()
                    }),+];
                    Union::new(variants).boxed()
                }
            }
        }

        impl $crate::codec::table::Tagged for $name {
            #[inline]
            #[allow(unused_variables, reason = "an enum may have no fields to read")]
            fn read_fields(
                tag: u8,
                r: &mut $crate::codec::Reader<'_>,
            ) -> Result<Option<$name>, $crate::codec::DecodeError> {
                match tag {
                    $($tag => {
                        $(let $inner = <$inner_encoding>::read(r, stringify!($inner))?;)?
                        $($(let $field = <$encoding>::read(r, stringify!($field))?;)+)?
                        Ok(Some($name::$variant $(($inner))? $({ $($field),+ })?))
                    })+
                    _ => Ok(None),
                }
            }
        }
    };

    (enum $name:ident {
        $(
            $tag:literal => $variant:ident
            $(($inner:ident: $inner_encoding:ty))?
            $({ $($field:ident: $encoding:ty),+ $(,)? })?,
            since $version:expr;
        )+
        $(verbatim $verbatim:ident, since $verbatim_version:expr;)?
        $(alias $alias:pat => $sent:expr;)?
    }) => {
        $crate::wire_table! {
            enum $name {
                $($tag => $variant $(($inner: $inner_encoding))? $({ $($field: $encoding),+ })?;)+
                $(verbatim $verbatim;)?
                $(alias $alias => $sent;)?
            }
        }

        impl $crate::codec::table::Versioned for $name {
            #[allow(unused_variables, reason = "few versions depend on a field")]
            fn since(&self) -> $crate::types::version::ClusterVersion {
                match self {
                    $($name::$variant $(($inner))? $({ $($field),+ })? => $version,)+
                    $($name::$verbatim(_) => $verbatim_version,)?
                    $($alias => $sent.since(),)?
                }
            }
        }
    };
}
pub use wire_table;

/// Expands to its input only in the engine's own tests, the one build in which `Encoding` has
/// `arbitrary`. A `#[cfg(test)]` in `wire_table!` would be evaluated in the crate that has the table.
#[cfg(test)]
#[doc(hidden)]
#[macro_export]
macro_rules! in_engine_tests {
    ($($code:tt)*) => { $($code)* };
}

#[cfg(not(test))]
#[doc(hidden)]
#[macro_export]
macro_rules! in_engine_tests {
    ($($code:tt)*) => {};
}

/// An enum whose encoding is a tag and the variant's fields.
pub trait Tagged: Sized {
    /// Reads the fields that follow `tag`. Returns `None` if no variant has that tag, so that several
    /// enums can share one range of tags.
    fn read_fields(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, DecodeError>;
}

/// A message whose variants were added in different cluster versions.
pub trait Versioned {
    /// Returns the lowest cluster version whose members can decode this message.
    fn since(&self) -> ClusterVersion;
}
