//! Serde support for types of other crates: `#[serde(with = "repr")]`.

use bytes::{Bytes, BytesMut};
use keypact_coordination::two_phase_commit::{self, Attempt, Lock, Mode, TransactionId};
use keypact_data::internal::feed::Point;
use keypact_data::{Command, once};
use keypact_partitioning::Position;
use keypact_partitioning::range::RangeKey;
use keypact_protocol::{GroupId, Incarnation, NodeId, Wire};
use keypact_resp::{Limits, Value, ValueParser, Version};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::blob::Blob;
use crate::sorted::SortedMap;

/// A type that is serialized as another one.
pub trait Repr: Sized {
    type Raw: Serialize + DeserializeOwned;

    fn to_raw(&self) -> Self::Raw;

    /// `None` if no value has this representation.
    fn from_raw(raw: Self::Raw) -> Option<Self>;
}

pub fn serialize<T: Repr, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    value.to_raw().serialize(serializer)
}

pub fn deserialize<'de, T: Repr, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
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

impl Repr for Value {
    type Raw = Vec<u8>;

    fn to_raw(&self) -> Vec<u8> {
        let mut text = BytesMut::new();
        self.encode(Version::Resp3, &mut text);
        text.into()
    }

    fn from_raw(raw: Vec<u8>) -> Option<Value> {
        let limits = Limits { authenticated: true, ..Limits::default() };
        ValueParser::new(limits).next(&mut BytesMut::from(&raw[..])).ok()?
    }
}

impl Repr for Point {
    type Raw = (u64, u32);

    fn to_raw(&self) -> (u64, u32) {
        (self.position, self.tag)
    }

    fn from_raw((position, tag): (u64, u32)) -> Option<Point> {
        Some(Point { position, tag })
    }
}

impl Repr for Command {
    type Raw = Blob;

    fn to_raw(&self) -> Blob {
        let mut out = BytesMut::new();
        self.encode(&mut out);
        Blob(out.freeze())
    }

    fn from_raw(raw: Blob) -> Option<Command> {
        Command::decode(raw.0).ok()
    }
}

impl Repr for Attempt {
    type Raw = ([u64; 3], u32);

    fn to_raw(&self) -> Self::Raw {
        let TransactionId { coordinator, epoch, number } = self.transaction;
        ([coordinator.0, epoch, number], self.number)
    }

    fn from_raw(([group, epoch, number], attempt): Self::Raw) -> Option<Attempt> {
        let transaction = TransactionId { coordinator: GroupId(group), epoch, number };
        (attempt > 0).then_some(Attempt { transaction, number: attempt })
    }
}

impl Repr for Lock {
    type Raw = (Blob, bool);

    fn to_raw(&self) -> (Blob, bool) {
        (Blob(self.key.clone()), self.mode == Mode::Exclusive)
    }

    fn from_raw((key, is_exclusive): (Blob, bool)) -> Option<Lock> {
        Some(Lock { key: key.0, mode: if is_exclusive { Mode::Exclusive } else { Mode::Shared } })
    }
}

impl Repr for once::Token {
    type Raw = Vec<u8>;

    fn to_raw(&self) -> Vec<u8> {
        self.to_bytes()
    }

    fn from_raw(raw: Vec<u8>) -> Option<once::Token> {
        once::Token::from_bytes(&raw)
    }
}

impl Repr for two_phase_commit::Message {
    type Raw = Blob;

    fn to_raw(&self) -> Blob {
        let mut out = Vec::with_capacity(128);
        self.encode(&mut out);
        Blob(out.into())
    }

    fn from_raw(raw: Blob) -> Option<two_phase_commit::Message> {
        Wire::decode(raw.0).ok()
    }
}
