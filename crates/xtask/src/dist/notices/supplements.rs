//! The notices that crates do not publish as licence files.

use std::path::Path;

use self::Supplement::{Comment, Mit};
use super::Text;
use crate::process::{Failure, read_file};

/// This file, for messages.
pub(super) const FILE: &str = file!();

/// The first words of the grants in the MIT and BSD licences.
const MIT_GRANT: &str = "Permission is hereby granted";
const BSD_GRANT: &str = "Redistribution and use in source and binary forms";

/// Where a missing notice comes from.
pub(super) enum Supplement {
    /// The MIT licence, with the copyright lines of the licence file in the repository of `project`.
    Mit { project: &'static str, copyright: &'static str },
    /// The first C comment that has a licence, in this file of the crate.
    Comment(&'static str),
}

const JIEBA_RS: Supplement = Mit {
    project: "github.com/messense/jieba-rs",
    copyright: "Copyright (c) 2018 - 2019 messense\nCopyright (c) 2019 Paul Meng",
};
/// The dictionary and the model come from the original Jieba.
const JIEBA: Supplement =
    Mit { project: "github.com/fxsjy/jieba", copyright: "Copyright (c) 2013 Sun Junyi" };
const MIMALLOC: Supplement = Mit {
    project: "github.com/microsoft/mimalloc",
    copyright: "Copyright (c) 2018-2025 Microsoft Corporation, Daan Leijen",
};

/// Each has the name of its crate.
pub(super) const SUPPLEMENTS: &[(&str, Supplement)] = &[
    (
        "i_key_sort",
        Mit { project: "github.com/iShape-Rust/iKeySort", copyright: "Copyright (c) 2024 iShape-Rust" },
    ),
    ("jieba-macros", JIEBA_RS),
    ("jieba-macros", JIEBA),
    ("jieba-rs", JIEBA_RS),
    ("jieba-rs", JIEBA),
    ("libmimalloc-sys", MIMALLOC),
    ("mimalloc", MIMALLOC),
    (
        "mlua-sys",
        Mit {
            project: "github.com/mlua-rs/mlua",
            copyright: "Copyright (c) 2019-2021 A. Orlenko\nCopyright (c) 2017 rlua",
        },
    ),
    ("tonic-prost", Comment("src/lib.rs")),
    ("zstd-sys", Comment("zstd/lib/dictBuilder/divsufsort.c")),
    ("zstd-sys", Comment("zstd/lib/legacy/zstd_v07.c")),
];

impl Supplement {
    /// `root` is the repository's, and `directory` the crate's.
    pub(super) fn text(&self, root: &Path, directory: &Path) -> Result<Text, Failure> {
        match self {
            Mit { project, copyright } => {
                let own = read_file(&root.join("LICENSE-MIT"))?;
                let grant = own.find(MIT_GRANT).ok_or_else(|| Failure::found("LICENSE-MIT has no grant"))?;
                let contents = format!("MIT License\n\n{copyright}\n\n{}", &own[grant..]);
                Ok(Text { origin: format!("the licence of {project}"), contents })
            }
            Comment(file) => {
                let source = Text::read(directory, Path::new(file))?;
                let comment = license_comment(&source.contents).ok_or_else(|| {
                    let path = directory.join(file);
                    Failure::found(format!("{} has no licence in a comment: correct {FILE}", path.display()))
                })?;
                Ok(Text { origin: source.origin, contents: comment.to_owned() })
            }
        }
    }
}

fn license_comment(source: &str) -> Option<&str> {
    let mut comments = source.split("/*").skip(1).filter_map(|rest| Some(rest.split_once("*/")?.0));
    comments.find(|comment| comment.contains(MIT_GRANT) || comment.contains(BSD_GRANT))
}
