//! The values that some targets cannot hold.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Unsupported {
    Json,
    Bloom,
    /// A type that Keypact lacks: an array, or a value of another module.
    Other,
    /// A string, or an element of a collection, exceeds the target's limit.
    TooLarge,
    /// A hash has fields that expire, and no feed will delete them at the target.
    FieldExpiry,
    Suggestions,
    /// The source or the target has refused this key for another reason.
    Refused,
}

impl Unsupported {
    /// Reads the name of a type that the user allows to be left out.
    pub fn parse_type(name: &str) -> Result<Unsupported, String> {
        match &*name.trim().to_ascii_lowercase() {
            "json" => Ok(Unsupported::Json),
            "bloom" => Ok(Unsupported::Bloom),
            "suggestions" => Ok(Unsupported::Suggestions),
            "other" => Ok(Unsupported::Other),
            _ => Err("expected json, bloom, suggestions or other".to_owned()),
        }
    }

    /// The type that only this operation of a feed belongs to.
    pub(crate) fn of_operation(name: &str) -> Option<Unsupported> {
        match name.split_once('.')?.0 {
            "json" => Some(Unsupported::Json),
            "bf" => Some(Unsupported::Bloom),
            "ft" if name.starts_with("ft.sug") => Some(Unsupported::Suggestions),
            _ => None,
        }
    }

    /// The type for which the decoder has refused a value with this reason.
    pub(crate) fn of_refusal(reason: &str) -> Option<Unsupported> {
        if reason.contains("is a Bloom filter") {
            return Some(Unsupported::Bloom);
        }
        (reason.starts_with("module type ") || reason.starts_with("arrays ")).then_some(Unsupported::Other)
    }

    /// Whether the key's commands do not reveal it, so that only the key's name does.
    pub(crate) fn needs_name(self) -> bool {
        matches!(self, Unsupported::TooLarge | Unsupported::Refused)
    }

    pub(crate) fn plural(self) -> &'static str {
        match self {
            Unsupported::Json => "JSON documents",
            Unsupported::Bloom => "Bloom filters",
            Unsupported::Suggestions => "dictionaries of suggestions",
            Unsupported::Other => "arrays or values of other modules",
            Unsupported::TooLarge => "values over its size limit",
            Unsupported::FieldExpiry => "hashes whose fields expire",
            Unsupported::Refused => "keys that were refused",
        }
    }

    pub(crate) fn reason(self) -> &'static str {
        match self {
            Unsupported::Json => "the target has no JSON commands, so it gets no documents",
            Unsupported::Suggestions => "the target has no FT.SUGADD, so it gets no suggestions",
            Unsupported::Bloom => {
                "only a current Keypact can load Keypact's Bloom filters, so the target gets none"
            }
            Unsupported::Other => "Keypact has no arrays and loads no modules",
            Unsupported::TooLarge => "a value is over the target's size limit, so its key is left out",
            Unsupported::FieldExpiry => {
                "the target has no expiry times of hash fields, so it gets no such hashes from a keyspace without a feed"
            }
            Unsupported::Refused => "a key was refused, so it is left out",
        }
    }

    /// What makes a copy complete.
    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Unsupported::Json => "load its JSON module, or pass --allow-missing json",
            Unsupported::Suggestions => "load its search module, or pass --allow-missing suggestions",
            Unsupported::Bloom => "pass --allow-missing bloom to accept that",
            Unsupported::Other => "convert them, or pass --allow-missing other",
            Unsupported::TooLarge => {
                "raise its proto-max-bulk-len, and let its user read that with CONFIG GET"
            }
            Unsupported::FieldExpiry => "upgrade it, or give their keyspace a feed",
            Unsupported::Refused => "remove the cause that was given for each",
        }
    }
}
