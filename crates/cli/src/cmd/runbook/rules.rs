//! The alert rules for Prometheus, as in `deploy/alerts.yaml`.

use keypact_node::internal::health::{Kind, Severity};

use super::alerts::{ALERTS, Remedy};

const HEADER: &str = "\
# Prometheus alert rules, for the scrape jobs keypact (nodes) and keypact-gateway (gateways).
# `keypact runbook --alerts` prints this file. With --page-url, its links lead to your own copy of the runbooks.
#
# The first rules cover every kind of condition, and their value is the number of partitions affected.
# A gateway that is cut off reports all nodes as down, so its view is left out.
groups:
  - name: keypact
    rules:
";

/// The alert for all conditions of one severity.
pub(super) struct General {
    pub(super) name: &'static str,
    pub(super) covers: Severity,
    /// The delay of most kinds, and of any that a later release adds.
    delay_seconds: u64,
    /// Its label `severity`.
    urgency: &'static str,
    headline: &'static str,
}

pub(super) const GENERAL: [General; 3] = [
    General {
        name: "KeypactCommandsRefused",
        covers: Severity::Critical,
        delay_seconds: 60,
        urgency: "critical",
        headline: "Commands are refused",
    },
    General {
        name: "KeypactRedundancyReduced",
        covers: Severity::Degraded,
        delay_seconds: 300,
        urgency: "warning",
        headline: "Redundancy is reduced",
    },
    General {
        name: "KeypactHealthWarning",
        covers: Severity::Warning,
        delay_seconds: 900,
        urgency: "warning",
        headline: "The cluster needs attention",
    },
];

struct Rule {
    name: &'static str,
    expression: String,
    delay_seconds: u64,
    labels: String,
    summary: String,
    /// The runbook's place on its page.
    anchor: String,
}

pub(super) fn file(page_url: &str) -> String {
    let mut rules: Vec<Rule> = GENERAL.iter().flat_map(General::rules).collect();
    for alert in ALERTS {
        let anchor = match alert.remedy {
            Remedy::Condition(kind) => kind.name().to_owned(),
            Remedy::Own { .. } => alert.name.to_ascii_lowercase(),
        };
        rules.push(Rule {
            name: alert.name,
            expression: alert.expression.to_owned(),
            delay_seconds: 60 * alert.delay_minutes,
            labels: format!("severity: {}", alert.urgency),
            summary: alert.summary.to_owned(),
            anchor,
        });
    }
    let texts: Vec<String> = rules.iter().map(|rule| rule.yaml(page_url)).collect();
    HEADER.to_owned() + &texts.concat()
}

impl General {
    /// One rule for the kinds with the usual delay, and one for each other kind.
    fn rules(&self) -> Vec<Rule> {
        let runbooks = Kind::ALL.iter().map(|kind| kind.runbook());
        let unusual: Vec<_> = runbooks
            .filter(|runbook| runbook.severity == self.covers && runbook.delay_seconds != self.delay_seconds)
            .collect();
        let mut selector = format!("severity=\"{}\"", self.covers.name());
        if !unusual.is_empty() {
            let names: Vec<&str> = unusual.iter().map(|runbook| runbook.kind).collect();
            selector += &format!(", kind!~\"{}\"", names.join("|"));
        }
        let mut rules = vec![self.rule(&selector, self.delay_seconds)];
        for runbook in unusual {
            let mut rule = self.rule(&format!("kind=\"{}\"", runbook.kind), runbook.delay_seconds);
            // Two rules of one name must differ in their labels.
            rule.labels += &format!(", kind: {}", runbook.kind);
            rules.push(rule);
        }
        rules
    }

    fn rule(&self, selector: &str, delay_seconds: u64) -> Rule {
        let series =
            format!("keypact_health_conditions{{{selector}}} unless on (job, instance) keypact_gateway == 1");
        let subject = "{{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}\
                       {{ with $labels.keyspace }} in keyspace {{ . }}{{ end }}";
        Rule {
            name: self.name,
            expression: format!(
                "count without (partition) (max by (job, kind, node_id, keyspace, partition) ({series}) > 0)"
            ),
            delay_seconds,
            labels: format!("severity: {}", self.urgency),
            summary: format!(
                "{}: {subject}. `keypact status` names the partitions and says what to do.",
                self.headline
            ),
            anchor: "{{ $labels.kind }}".to_owned(),
        }
    }
}

impl Rule {
    fn yaml(&self, page_url: &str) -> String {
        // A string of JSON is also one of YAML.
        let quoted = |text: &str| serde_json::Value::from(text).to_string();
        let lines = [
            format!("- alert: {}", self.name),
            format!("  expr: {}", self.expression),
            format!("  for: {}m", self.delay_seconds / 60),
            format!("  labels: {{{}}}", self.labels),
            "  annotations:".to_owned(),
            format!("    summary: {}", quoted(&self.summary)),
            format!("    runbook_url: {}", quoted(&format!("{page_url}#{}", self.anchor))),
        ];
        lines.map(|line| format!("      {line}\n")).concat()
    }
}
