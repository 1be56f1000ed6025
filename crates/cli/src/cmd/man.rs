//! `keypact man`: manual pages, generated from the help.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::{Args, Command};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::command_line;
use crate::failure::Failure;

const AFTER: &str = "\
Example:
  keypact man ~/.local/share/man/man1   then read them with `man keypact` or `man keypact-serve`";

/// Write a manual page for each command
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct ManualPages {
    /// The directory for the pages, which is created if it is missing
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl ManualPages {
    pub(crate) fn run(self) -> Result<(), Failure> {
        crate::owner::require_directory(&self.directory)?;
        let mut whole = command_line().disable_help_subcommand(true);
        whole.build();
        fs::create_dir_all(&self.directory).and_then(|()| write_pages(&whole, &self.directory)).map_err(
            |error| Failure::cannot(format!("cannot write to {}: {error}", self.directory.display())),
        )
    }
}

/// Writes the pages of `command` and of its visible subcommands.
fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    // `Man` would join the lines of the examples into one paragraph.
    let man = Man::new(command.clone().after_help(None).after_long_help(None))
        // No date. Without the quotes, the later fields would move into its place.
        .date("\"\"")
        .source(concat!("Keypact ", env!("CARGO_PKG_VERSION")))
        .manual("Keypact Manual");
    let mut page = Vec::new();
    man.render(&mut page)?;
    if let Some(text) = command.get_after_long_help().or(command.get_after_help()) {
        notes(&text.to_string()).to_writer(&mut page)?;
    }
    fs::write(directory.join(man.get_filename()), page)?;
    let mut visible = command.get_subcommands().filter(|inner| !inner.is_hide_set());
    visible.try_for_each(|inner| write_pages(inner, directory))
}

/// The section for the text after the help. An indented line keeps its layout, and any other is a paragraph.
fn notes(text: &str) -> Roff {
    let mut roff = Roff::new();
    roff.control("SH", ["NOTES"]);
    for line in text.lines().filter(|line| !line.is_empty()) {
        if line.starts_with(' ') {
            roff.control("nf", []).text([roman(line)]).control("fi", []);
        } else {
            roff.control("PP", []).text([roman(line)]);
        }
    }
    roff
}
