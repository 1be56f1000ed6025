//! What a backup, a check or a restore reports at its end.

use std::time::Duration;

use indicatif::HumanBytes;
use keypact_backup::Manifest;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::output::{counted, note, say, say_json};

pub struct Summary {
    pub manifest: Manifest,
    /// Printed already.
    pub warnings: Vec<String>,
    /// An object with more fields for `--json`.
    pub extra: Value,
}

impl Summary {
    pub fn new(manifest: &Manifest) -> Summary {
        Summary { manifest: manifest.clone(), warnings: Vec::new(), extra: Value::Null }
    }

    pub fn warn(&mut self, warning: String) {
        note(format!("warning: {warning}"));
        self.warnings.push(warning);
    }

    pub fn print(self, verb: &str, took: Duration, json: bool) -> Result<(), Failure> {
        let (Manifest { created_ms, keys, bytes, keyspaces, .. }, seconds) =
            (&self.manifest, took.as_secs_f64());
        if !json {
            say(format!("{verb} {} ({}) in {seconds:.1} s", counted(*keys, "key"), HumanBytes(*bytes)));
            return Ok(());
        }
        let mut fields = json!({
            "created_ms": created_ms, "keys": keys, "bytes": bytes, "seconds": seconds,
            "keyspaces": keyspaces, "warnings": self.warnings,
            "stored_bytes": self.manifest.stored_bytes(), "encrypted": self.manifest.is_encrypted(),
        });
        for (name, value) in self.extra.as_object().into_iter().flatten() {
            fields[name] = value.clone();
        }
        say_json(&fields)
    }
}
