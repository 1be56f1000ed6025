//! The page of all runbooks, as in `docs/operate/runbooks.md`.

use keypact_node::internal::health::{Kind, Severity, Step};

use super::alerts::{ALERTS, Remedy};
use super::rules::GENERAL;

const INTRODUCTION: &str = "\
# Runbooks

<!-- `keypact runbook --page` prints this page. Change its text in the table of conditions or of alerts. -->

This page says what to do about each [condition](monitoring.md#conditions) and each alert. `keypact runbook NAME` prints one of its sections.

Start with `keypact status`, which names the hosts and prints the first command with its values. Here, upper-case words are placeholders. Commands
with `systemctl` and `journalctl` assume the packaged service; elsewhere, use your own way to start a node and to read its log. With TLS or users,
first [connect the command line](connecting.md).
";

pub(super) fn markdown() -> String {
    let mut page = INTRODUCTION.to_owned();
    for general in &GENERAL {
        let (title, meaning) = match general.covers {
            Severity::Critical => ("Critical conditions", "Commands are refused"),
            Severity::Degraded => ("Degraded conditions", "Redundancy is reduced"),
            Severity::Warning => ("Warnings", "The cluster counts as healthy, but needs attention"),
        };
        page += &format!("\n## {title}\n\n{meaning}. The alert is `{}`.\n", general.name);
        for kind in Kind::ALL.iter().filter(|kind| kind.severity() == general.covers) {
            let runbook = kind.runbook();
            page +=
                &section(runbook.kind, &format!("{}\n{}", runbook.meaning, alerts_of(*kind)), runbook.steps);
        }
    }
    page +=
        "\n## Other alerts\n\nThese watch trends in the metrics, or whether Prometheus reaches a gateway.\n";
    for alert in ALERTS {
        if let Remedy::Own { meaning, steps } = alert.remedy {
            page += &section(alert.name, meaning, steps);
        }
    }
    page
}

fn alerts_of(kind: Kind) -> String {
    let mut text = format!("It raises its alert after {} min.", kind.runbook().delay_seconds / 60);
    for alert in ALERTS.iter().filter(|alert| matches!(alert.remedy, Remedy::Condition(its) if its == kind)) {
        text += &format!(" `{}` also leads here.", alert.name);
    }
    text
}

fn section(title: &str, meaning: &str, steps: &[Step]) -> String {
    let mut text = format!("\n### {title}\n\n{meaning}\n\n");
    for (number, step) in (1..).zip(steps) {
        text += &format!("{number}. {}\n", step.text);
        if let Some(command) = step.command {
            text += &format!("   ```sh\n   {command}\n   ```\n");
        }
    }
    text
}
