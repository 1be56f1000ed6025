//! `keypact runbook`: what to do about each kind of condition and each alert. It also prints the alert rules and the manual's page.

mod alerts;
mod page;
mod rules;
#[cfg(test)]
mod tests;

use clap::Args;
use keypact_node::internal::health::{Kind, Step};
use serde_json::json;

use self::alerts::{ALERTS, Remedy};
use crate::failure::Failure;
use crate::output::{say, say_json, table};

const AFTER: &str = "\
Examples:
  keypact runbook                    lists the conditions
  keypact runbook disk_full
  keypact runbook KeypactSlowDisk
  keypact runbook --alerts --page-url https://wiki.example.com/keypact/runbooks.html > alerts.yaml

It needs no cluster. Upper-case words in commands are placeholders; `keypact status` prints the first command with its values.";

/// Where the Debian package installs the page of runbooks.
const PACKAGED_PAGE: &str = "file:///usr/share/doc/keypact/docs/operate/runbooks.md";

/// Explain a condition or an alert, and what to do about it
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct ShowRunbook {
    /// A kind of condition, or the name of an alert
    #[arg(conflicts_with_all = ["alerts", "page"])]
    name: Option<String>,
    /// Print JSON
    #[arg(long, conflicts_with_all = ["alerts", "page"])]
    json: bool,
    /// Print all runbooks as one page of Markdown
    #[arg(long, conflicts_with = "alerts")]
    page: bool,
    /// Print the alert rules for Prometheus
    #[arg(long)]
    alerts: bool,
    /// The address of that page, to which the alerts link
    #[arg(long, value_name = "URL", requires = "alerts", default_value = PACKAGED_PAGE)]
    page_url: String,
}

impl ShowRunbook {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match &self.name {
            _ if self.alerts => say(rules::file(&self.page_url).trim_end()),
            _ if self.page => say(page::markdown().trim_end()),
            None => self.list(Kind::ALL)?,
            Some(name) => self.explain(name)?,
        }
        Ok(())
    }

    fn list(&self, kinds: &[Kind]) -> Result<(), Failure> {
        let runbooks: Vec<_> = kinds.iter().map(|kind| kind.runbook()).collect();
        if self.json {
            return say_json(&runbooks);
        }
        let mut rows = Vec::new();
        for runbook in runbooks {
            rows.push([runbook.kind, runbook.severity.name(), runbook.meaning].map(str::to_owned).to_vec());
        }
        say(table(&["kind", "severity", "meaning"], &[], &rows));
        Ok(())
    }

    fn explain(&self, name: &str) -> Result<(), Failure> {
        let name = name.trim().replace('-', "_").to_ascii_lowercase();
        if let Some(kind) = Kind::from_name(&name) {
            return self.explain_kind(kind);
        }
        if let Some(general) = rules::GENERAL.iter().find(|alert| alert.name.eq_ignore_ascii_case(&name)) {
            let kinds = Kind::ALL.iter().copied().filter(|kind| kind.severity() == general.covers);
            return self.list(&kinds.collect::<Vec<_>>());
        }
        let Some(alert) = ALERTS.iter().find(|alert| alert.name.eq_ignore_ascii_case(&name)) else {
            return Err(Failure::cannot(format!(
                "there is no condition or alert {name:?}; `keypact runbook` lists the conditions"
            )));
        };
        match alert.remedy {
            Remedy::Condition(kind) => return self.explain_kind(kind),
            Remedy::Own { meaning, steps } if self.json => {
                say_json(&json!({ "alert": alert.name, "meaning": meaning, "steps": steps }))?;
            }
            Remedy::Own { meaning, steps } => say_steps(alert.name, meaning, steps),
        }
        Ok(())
    }

    fn explain_kind(&self, kind: Kind) -> Result<(), Failure> {
        let runbook = kind.runbook();
        if self.json {
            return say_json(runbook);
        }
        say_steps(&format!("{} ({})", runbook.kind, runbook.severity.name()), runbook.meaning, runbook.steps);
        Ok(())
    }
}

fn say_steps(title: &str, meaning: &str, steps: &[Step]) {
    say(format!("{title}: {meaning}"));
    for (number, step) in (1..).zip(steps) {
        say(format!("\n{number}. {}", with_plain_links(step.text)));
        if let Some(command) = step.command {
            say(format!("     {command}"));
        }
    }
}

/// Turns `[words](page)` into the words, followed by the page's path in the manual.
fn with_plain_links(markdown: &str) -> String {
    let mut text = String::new();
    let mut rest = markdown;
    while let Some((before, after)) = rest.split_once("](") {
        let (Some((start, words)), Some((target, tail))) = (before.rsplit_once('['), after.split_once(')'))
        else {
            break;
        };
        let path = match target.strip_prefix("../") {
            Some(path) => format!("docs/{path}"),
            None if target.starts_with('#') => format!("docs/operate/runbooks.md{target}"),
            None => format!("docs/operate/{target}"),
        };
        text += &format!("{start}{words} ({path})");
        rest = tail;
    }
    text + rest
}
