//! Declares the encoding of a message in one table, from which its encoder, its decoder, its
//! cluster version and its values for property tests are derived.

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

            #[cfg(test)]
            fn arbitrary() -> proptest::strategy::BoxedStrategy<$name> {
                use proptest::strategy::Strategy;

                let fields = ($(<$encoding>::arbitrary(),)+);
                fields.prop_map(|($($field,)+)| $name { $($field),+ }).boxed()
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
                }
            }

            fn read(
                r: &mut $crate::codec::Reader<'_>,
                _: &'static str,
            ) -> Result<$name, $crate::codec::DecodeError> {
                let unknown = r.error(concat!("known tag of ", stringify!($name)));
                match r.u8(concat!("tag of ", stringify!($name)))? {
                    $($tag => {
                        $(let $inner = <$inner_encoding>::read(r, stringify!($inner))?;)?
                        $($(let $field = <$encoding>::read(r, stringify!($field))?;)+)?
                        Ok($name::$variant $(($inner))? $({ $($field),+ })?)
                    })+
                    _ => Err(unknown),
                }
            }

            #[cfg(test)]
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
    };

    (enum $name:ident {
        $(
            $tag:literal => $variant:ident
            $(($inner:ident: $inner_encoding:ty))?
            $({ $($field:ident: $encoding:ty),+ $(,)? })?,
            since $version:expr;
        )+
        $(verbatim $verbatim:ident, since $verbatim_version:expr;)?
    }) => {
        wire_table! {
            enum $name {
                $($tag => $variant $(($inner: $inner_encoding))? $({ $($field: $encoding),+ })?;)+
                $(verbatim $verbatim;)?
            }
        }

        impl $crate::codec::table::Versioned for $name {
            #[allow(unused_variables, reason = "few versions depend on a field")]
            fn since(&self) -> $crate::types::version::ClusterVersion {
                match self {
                    $($name::$variant $(($inner))? $({ $($field),+ })? => $version,)+
                    $($name::$verbatim(_) => $verbatim_version,)?
                }
            }
        }
    };
}
pub(crate) use wire_table;

/// A message whose variants were added in different cluster versions.
pub(crate) trait Versioned {
    /// Returns the lowest cluster version whose members can decode this message.
    fn since(&self) -> crate::types::version::ClusterVersion;
}
