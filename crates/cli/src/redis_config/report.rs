//! What became of each directive and user.

use keypact_node::internal::sorted::CompactSort;
use serde::Serialize;

use super::files::Directive;
use crate::failure::Failure;
use crate::output::{say, say_json, table};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "&str")]
pub(super) enum Outcome {
    /// Stored by the cluster.
    Applied,
    /// Set on every node, until it restarts.
    Temporary,
    /// Has a counterpart that the operator must set.
    Manual,
    /// Has no counterpart.
    Ignored,
    /// Has a counterpart, and was refused.
    Failed,
}

impl From<Outcome> for &'static str {
    fn from(outcome: Outcome) -> &'static str {
        match outcome {
            Outcome::Applied => "applied",
            Outcome::Temporary => "temporary",
            Outcome::Manual => "manual",
            Outcome::Ignored => "ignored",
            Outcome::Failed => "failed",
        }
    }
}

#[derive(Serialize)]
struct Item {
    /// A directive's name, or `user` and a user's name.
    name: String,
    outcome: Outcome,
    detail: String,
    file: String,
    line: usize,
}

#[derive(Serialize)]
pub(super) struct Report {
    dry_run: bool,
    items: Vec<Item>,
    /// Lines for each node's `keypact.toml`.
    node_settings: Vec<String>,
    /// The assignments of the setting `parameters`.
    #[serde(skip)]
    parameters: Vec<String>,
}

impl Report {
    pub(super) fn new(dry_run: bool) -> Report {
        Report { dry_run, items: Vec::new(), node_settings: Vec::new(), parameters: Vec::new() }
    }

    pub(super) fn add(&mut self, directive: &Directive, name: &str, outcome: Outcome, detail: &str) {
        let (name, detail) = (name.to_owned(), detail.replace(char::is_control, " "));
        let file = directive.file.display().to_string();
        self.items.push(Item { name, outcome, detail, file, line: directive.line });
    }

    pub(super) fn add_node_setting(&mut self, line: String) {
        self.node_settings.push(line);
    }

    pub(super) fn add_parameter(&mut self, name: &str, number: &str) {
        self.parameters.push(format!("{name}={number}"));
    }

    pub(super) fn failed(&self) -> usize {
        self.items.iter().filter(|item| item.outcome == Outcome::Failed).count()
    }

    pub(super) fn print(mut self, json: bool) -> Result<(), Failure> {
        if !self.parameters.is_empty() {
            self.node_settings.push(format!("parameters = \"{}\"", self.parameters.join(", ")));
        }
        self.items.compact_sort_by_key(|item| item.outcome);
        if json {
            return say_json(&self);
        }
        let row = |item: &Item| {
            let place = format!("{}:{}", item.file, item.line);
            vec![<&str>::from(item.outcome).to_owned(), item.name.clone(), place, item.detail.clone()]
        };
        say(table(
            &["outcome", "name", "from", "detail"],
            &[],
            &self.items.iter().map(row).collect::<Vec<_>>(),
        ));
        if !self.node_settings.is_empty() {
            say("\nSet these in each node's keypact.toml, which it reads at start:");
            self.node_settings.iter().for_each(|line| say(format!("  {line}")));
        }
        if self.dry_run {
            say("\nThis was a dry run: nothing was changed.");
        }
        Ok(())
    }
}
