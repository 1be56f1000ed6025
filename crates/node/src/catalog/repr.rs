//! Serde support for types of other crates: `#[serde(with = "repr")]`.

use bytes::Bytes;
use keypact_partitioning::Position;
use keypact_partitioning::range::RangeKey;
use keypact_protocol::{GroupId, Incarnation, NodeId};
use keypact_support::sorted::SortedMap;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A type that is serialized as another one.
pub(crate) trait Repr: Sized {
    type Raw: Serialize + DeserializeOwned;

    fn to_raw(&self) -> Self::Raw;

    /// `None` if no value has this representation.
    fn from_raw(raw: Self::Raw) -> Option<Self>;
}

pub(crate) fn serialize<T: Repr, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    value.to_raw().serialize(serializer)
}

pub(crate) fn deserialize<'de, T: Repr, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::from_raw(T::Raw::deserialize(deserializer)?).ok_or_else(|| D::Error::custom("invalid value"))
}

macro_rules! integer_repr {
    ($($name:ident),*) => {$(
        impl Repr for $name {
            type Raw = u64;

            fn to_raw(&self) -> u64 {
                self.0
            }

            fn from_raw(raw: u64) -> Option<$name> {
                Some($name(raw))
            }
        }
    )*};
}

integer_repr!(NodeId, GroupId, Incarnation);

impl Repr for Bytes {
    type Raw = Vec<u8>;

    fn to_raw(&self) -> Vec<u8> {
        self.to_vec()
    }

    fn from_raw(raw: Vec<u8>) -> Option<Bytes> {
        Some(Bytes::from(raw))
    }
}

impl Repr for RangeKey {
    type Raw = Vec<u8>;

    fn to_raw(&self) -> Vec<u8> {
        let mut raw = Vec::new();
        self.encode(&mut raw);
        raw
    }

    fn from_raw(raw: Vec<u8>) -> Option<RangeKey> {
        let mut bytes = Bytes::from(raw);
        RangeKey::decode(&mut bytes).ok().filter(|_| bytes.is_empty())
    }
}

impl<T: Repr> Repr for std::sync::Arc<T> {
    type Raw = T::Raw;

    fn to_raw(&self) -> T::Raw {
        T::to_raw(self)
    }

    fn from_raw(raw: T::Raw) -> Option<Self> {
        T::from_raw(raw).map(Self::new)
    }
}

impl<T: Repr> Repr for Option<T> {
    type Raw = Option<T::Raw>;

    fn to_raw(&self) -> Self::Raw {
        self.as_ref().map(T::to_raw)
    }

    fn from_raw(raw: Self::Raw) -> Option<Self> {
        raw.map_or(Some(None), |raw| T::from_raw(raw).map(Some))
    }
}

impl<T: Repr> Repr for Vec<T> {
    type Raw = Vec<T::Raw>;

    fn to_raw(&self) -> Self::Raw {
        self.iter().map(T::to_raw).collect()
    }

    fn from_raw(raw: Self::Raw) -> Option<Self> {
        raw.into_iter().map(T::from_raw).collect()
    }
}

impl<A: Repr, B: Repr> Repr for (A, B) {
    type Raw = (A::Raw, B::Raw);

    fn to_raw(&self) -> Self::Raw {
        (self.0.to_raw(), self.1.to_raw())
    }

    fn from_raw((a, b): Self::Raw) -> Option<Self> {
        A::from_raw(a).zip(B::from_raw(b))
    }
}

impl<K: Repr + Ord, V: Repr> Repr for SortedMap<K, V> {
    type Raw = Vec<(K::Raw, V::Raw)>;

    fn to_raw(&self) -> Self::Raw {
        self.iter().map(|(key, value)| (key.to_raw(), value.to_raw())).collect()
    }

    fn from_raw(raw: Self::Raw) -> Option<Self> {
        raw.into_iter().map(<(K, V)>::from_raw).collect()
    }
}
