//! Pairs the fields of domain types with those of stored messages, so that each pair is declared once.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use fleet_rules::{AgentId, BackendName, ByPriority, Mix, PopId, Timestamp, ids::RegionName};

use super::{Decoded, finite, range};

/// A value that is stored as an `S`. `what` names the field in errors.
pub(crate) trait Field<S>: Sized {
    fn write(&self) -> S;
    fn read(what: &'static str, stored: S) -> Decoded<Self>;
}

/// A map's value that is stored as an `S` together with its key.
pub(crate) trait Entry<K, S>: Sized {
    fn write(&self, key: &K) -> S;
    fn read(stored: S) -> Decoded<(K, Self)>;
}

/// Implements [`Field`], or [`Entry`] if a key is given. `a` pairs two fields of that name, and `a = b` stores `a` as `b`.
/// The fields that need code follow in `write` and `read`.
macro_rules! mirror {
    ($domain:ident, stored::$stored:ident $fields:tt $(write($s:ident) $write:tt read($w:ident) $read:tt)?) => {
        impl Field<stored::$stored> for $domain {
            fn write(&self) -> stored::$stored {
                $(let $s = self;)?
                mirror!(@write self, stored::$stored $fields $($write)?)
            }

            #[allow(unused_mut)]
            fn read(_: &'static str, mut stored: stored::$stored) -> Decoded<Self> {
                $(let $w = &mut stored;)?
                Ok(mirror!(@read stored, Self $fields $($read)?))
            }
        }
    };
    ($key:ident: $key_type:ty => $domain:ident, stored::$stored:ident $fields:tt) => {
        impl Entry<$key_type, stored::$stored> for $domain {
            fn write(&self, key: &$key_type) -> stored::$stored {
                mirror!(@write self, stored::$stored $fields { $key: Field::write(key), })
            }

            fn read(stored: stored::$stored) -> Decoded<($key_type, Self)> {
                Ok((Field::read(stringify!($key), stored.$key)?, mirror!(@read stored, Self $fields)))
            }
        }
    };
    (@write $from:ident, $($to:ident)::+ { $($name:ident $(= $as:ident)?),* } $({ $($more:tt)* })?) => {
        mirror!(@pairs write $from, $($to)::+ { $($($more)*)? } $([$name $($as)? $name])*)
    };
    (@read $from:ident, $($to:ident)::+ { $($name:ident $(= $as:ident)?),* } $({ $($more:tt)* })?) => {
        mirror!(@pairs read $from, $($to)::+ { $($($more)*)? } $([$name $($as)? $name])*)
    };
    (@pairs write $from:ident, $($to:ident)::+ { $($more:tt)* } $([$name:ident $as:ident $($_:ident)?])*) => {
        $($to)::+ { $($more)* $($as: Field::write(&$from.$name),)* }
    };
    (@pairs read $from:ident, $($to:ident)::+ { $($more:tt)* } $([$name:ident $as:ident $($_:ident)?])*) => {
        $($to)::+ { $($more)* $($name: Field::read(stringify!($as), $from.$as)?,)* }
    };
}

/// Implements [`Field`] with one expression for each direction.
macro_rules! fields {
    ($($domain:ty as $stored:ty: |$s:ident| $write:expr, |$what:pat_param, $w:pat_param| $read:expr;)*) => {$(
        impl Field<$stored> for $domain {
            fn write(&self) -> $stored {
                let $s = self;
                $write
            }

            fn read($what: &'static str, $w: $stored) -> Decoded<Self> {
                $read
            }
        }
    )*};
}

fields! {
    bool as bool: |value| *value, |_, value| Ok(value);
    u32 as u32: |value| *value, |_, value| Ok(value);
    u64 as u64: |value| *value, |_, value| Ok(value);
    f64 as f64: |value| *value, |what, value| finite(what, value);
    String as String: |text| text.clone(), |_, text| Ok(text);
    AgentId as String: |name| name.to_string(), |_, name| Ok(Self::new(&name)?);
    PopId as String: |name| name.to_string(), |_, name| Ok(Self::new(&name)?);
    RegionName as String: |name| name.to_string(), |_, name| Ok(Self::new(&name)?);
    BackendName as String: |name| name.to_string(), |_, name| Ok(Self::parse(&name)?);
    Timestamp as u64: |time| time.as_millis(), |_, millis| Ok(Self::from_millis(millis));
    Duration as u64: |time| time.as_millis().try_into().unwrap_or(u64::MAX), |_, millis| Ok(Self::from_millis(millis));
    SystemTime as u64: |time| time.duration_since(UNIX_EPOCH).unwrap_or_default().write(),
        |_, millis| Ok(UNIX_EPOCH.checked_add(Duration::from_millis(millis)).unwrap_or(UNIX_EPOCH));
    // The defaults, which apply when there is no traffic, are stored as empty lists.
    ByPriority as Vec<f64>: |rates| if *rates == Self::default() { Vec::new() } else { rates.0.to_vec() },
        |what, rates| match Vec::read(what, rates)?[..] {
            [] => Ok(Self::default()),
            [a, b, c, d] => Ok(Self([a, b, c, d])),
            ref others => Err(range("the number of priorities", others.len())),
        };
    Mix as Vec<f64>: |mix| if *mix == Self::default() { Vec::new() } else { Field::<Vec<f64>>::write(&mix.shares()) },
        |what, shares| <ByPriority as Field<Vec<f64>>>::read(what, shares).map(Self::of);
}

impl<S, T: Field<S>> Field<Option<S>> for Option<T> {
    fn write(&self) -> Option<S> {
        self.as_ref().map(T::write)
    }

    fn read(what: &'static str, stored: Option<S>) -> Decoded<Self> {
        stored.map(|stored| T::read(what, stored)).transpose()
    }
}

impl<S, T: Field<S>> Field<Vec<S>> for Vec<T> {
    fn write(&self) -> Vec<S> {
        self.iter().map(T::write).collect()
    }

    fn read(what: &'static str, stored: Vec<S>) -> Decoded<Self> {
        stored.into_iter().map(|one| T::read(what, one)).collect()
    }
}

impl<S, T: Field<S> + Ord> Field<Vec<S>> for BTreeSet<T> {
    fn write(&self) -> Vec<S> {
        self.iter().map(T::write).collect()
    }

    fn read(what: &'static str, stored: Vec<S>) -> Decoded<Self> {
        stored.into_iter().map(|one| T::read(what, one)).collect()
    }
}

impl<S, K: Ord, V: Entry<K, S>> Field<Vec<S>> for BTreeMap<K, V> {
    fn write(&self) -> Vec<S> {
        self.iter().map(|(key, value)| value.write(key)).collect()
    }

    fn read(_: &'static str, stored: Vec<S>) -> Decoded<Self> {
        stored.into_iter().map(V::read).collect()
    }
}
