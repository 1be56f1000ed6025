//! The values that some targets cannot hold.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Unsupported {
    Json,
    Bloom,
    /// A string, or an element of a collection, exceeds the target's limit.
    TooLarge,
    /// A hash has fields that expire, and no feed will delete them at the target.
    FieldExpiry,
}

impl Unsupported {
    /// Reads the name of a type that the user allows to be left out.
    pub fn parse_type(name: &str) -> Result<Unsupported, String> {
        match &*name.trim().to_ascii_lowercase() {
            "json" => Ok(Unsupported::Json),
            "bloom" => Ok(Unsupported::Bloom),
            _ => Err("expected json or bloom".to_owned()),
        }
    }

    /// The type that only this operation of a feed belongs to.
    pub(crate) fn of_operation(name: &str) -> Option<Unsupported> {
        match name.split_once('.')?.0 {
            "json" => Some(Unsupported::Json),
            "bf" => Some(Unsupported::Bloom),
            _ => None,
        }
    }

    pub(crate) fn plural(self) -> &'static str {
        match self {
            Unsupported::Json => "JSON documents",
            Unsupported::Bloom => "Bloom filters",
            Unsupported::TooLarge => "values over its size limit",
            Unsupported::FieldExpiry => "hashes whose fields expire",
        }
    }

    pub(crate) fn reason(self) -> &'static str {
        match self {
            Unsupported::Json => "the target has no JSON commands, so it gets no documents",
            Unsupported::Bloom => {
                "only a current Keypact can load Keypact's Bloom filters, so the target gets none"
            }
            Unsupported::TooLarge => "a value is over the target's size limit, so its key is left out",
            Unsupported::FieldExpiry => {
                "the target has no expiry times of hash fields, so it gets no such hashes from a keyspace without a feed"
            }
        }
    }

    /// What makes a copy complete.
    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Unsupported::Json => "load its JSON module, or pass --allow-missing json",
            Unsupported::Bloom => "pass --allow-missing bloom to accept that",
            Unsupported::TooLarge => "raise that limit",
            Unsupported::FieldExpiry => "upgrade it, or give their keyspace a feed",
        }
    }
}
