//! Interaction scripts, and a comparison with the `crdts` crate.

mod oracle;
mod scripts;
