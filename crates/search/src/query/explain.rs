//! `FT.EXPLAIN` and `FT.EXPLAINCLI` print the tree of a query, in Redis's notation. They need no partition.

use keypact_data::Command;
use keypact_data::internal::handlers::*;

use super::terms::Role;
use super::{Kind, Nearness, Node, Probe, Query};
use crate::Account;
use crate::definition::Definition;
use crate::words::Fallible;

pub(crate) fn is_asked_by(command: &Command) -> bool {
    matches!(command.spec().name, "ft.explain" | "ft.explaincli")
}

pub(crate) fn reply(command: &Command, query: &Query, definition: &Definition, account: &Account) -> Reply {
    let mut printer = Printer { query, definition, account, text: Vec::new() };
    printer.root()?;
    if command.spec().name == "ft.explain" {
        return Ok(Value::bulk(printer.text));
    }
    let lines = printer.text.split(|byte| *byte == b'\n');
    account.add(printer.text.len() + lines.clone().count() * size_of::<Value>())?;
    Ok(array(lines.map(|line| Value::Status(line.to_vec().into()))))
}

/// A number with six significant digits, as C's `%g` prints it.
fn short(number: f64) -> String {
    let scientific = format!("{number:.5e}");
    let trimmed = |digits: &str| digits.parse().unwrap_or(number).to_string();
    match scientific.split_once('e').map(|(digits, exponent)| (digits, exponent.parse::<i32>())) {
        Some((digits, Ok(exponent @ (..-4 | 6..)))) => format!("{}e{exponent:+03}", trimmed(digits)),
        _ => trimmed(&scientific),
    }
}

struct Printer<'a> {
    query: &'a Query,
    definition: &'a Definition,
    account: &'a Account,
    text: Vec<u8>,
}

impl<'a> Printer<'a> {
    fn write(&mut self, text: impl AsRef<[u8]>) -> Fallible<()> {
        let text = text.as_ref();
        require(self.text.len() + text.len() <= 16 << 20, "an explanation can have 16 MiB")?;
        self.account.add(2 * text.len()).map(|()| self.text.extend_from_slice(text))
    }

    fn indent(&mut self, depth: usize) -> Fallible<()> {
        self.write("  ".repeat(depth))
    }

    fn name(&self, field: usize) -> &'a [u8] {
        &self.definition.fields[field].name
    }

    fn root(&mut self) -> Fallible<()> {
        let query = self.query;
        let Some((k, probe)) = query.nearest.zip(query.probes.last()) else {
            return self.node(&query.root, 0);
        };
        self.write("VECTOR {")?;
        if !matches!(query.root.kind, Kind::All) {
            self.write("\n")?;
            self.node(&query.root, 1)?;
            self.write("} => {")?;
        }
        self.write(format!("K={k} nearest vectors to"))?;
        self.probe(probe)?;
        self.write("\n")
    }

    fn probe(&mut self, probe: &Probe) -> Fallible<()> {
        let field = self.name(probe.field);
        self.write(
            [b" `$", &probe.parameter[..], b"` in vector index associated with field @", field].concat(),
        )?;
        for (name, value) in &probe.tuning {
            self.write([b", ", &name[..], b" = ", value].concat())?;
        }
        if let Some(alias) = &probe.alias {
            self.write([b", yields distance as `", &alias[..], b"`"].concat())?;
        }
        self.write("}")
    }

    fn node(&mut self, node: &Node, depth: usize) -> Fallible<()> {
        self.indent(depth)?;
        self.fields(node)?;
        match &node.kind {
            Kind::All => self.write("<WILDCARD>")?,
            Kind::Empty => self.write("<empty>")?,
            Kind::And(_) => self.operator(b"INTERSECT ", node, depth)?,
            Kind::Phrase(_) => self.operator(b"EXACT ", node, depth)?,
            Kind::Or(_) | Kind::Forms(_) => self.operator(b"UNION ", node, depth)?,
            Kind::Not(_) => self.operator(b"NOT", node, depth)?,
            Kind::Optional(_) => self.operator(b"OPTIONAL", node, depth)?,
            Kind::Tags(field, _) => {
                self.operator(&[b"TAG:@", self.name(*field), b" "].concat(), node, depth)?
            }
            Kind::Terms(terms) if terms.label.is_empty() => self.write("\"\"")?,
            Kind::Terms(terms) => {
                // A tag of several words has a line for each.
                for (number, line) in terms.label.split_inclusive(|byte| *byte == b'\n').enumerate() {
                    self.indent(if number > 0 { depth } else { 0 })?;
                    self.write(line)?;
                }
            }
            Kind::Within { probe } => {
                let radius = &self.query.probes[*probe].radius;
                self.write(format!(
                    "VECTOR {{Vectors that are within {} distance radius from",
                    short(*radius)
                ))?;
                self.probe(&self.query.probes[*probe])?;
            }
            Kind::Shape(condition) => self.write(condition.label())?,
            Kind::Keys(_) => return Err(error("INKEYS cannot be explained")),
        }
        self.attributes(node)?;
        self.write("\n")
    }

    fn fields(&mut self, node: &Node) -> Fallible<()> {
        match node.fields.as_deref() {
            Some([]) => self.write("@NULL:"),
            Some(fields) if node.terms().is_none_or(|terms| terms.role != Role::Number) => {
                let names: Vec<_> = fields.iter().map(|field| self.name(*field)).collect();
                self.write([b"@", &names.join(&b'|')[..], b":"].concat())
            }
            _ => Ok(()),
        }
    }

    fn operator(&mut self, name: &[u8], node: &Node, depth: usize) -> Fallible<()> {
        self.write(name)?;
        self.write("{\n")?;
        node.children().iter().try_for_each(|child| self.node(child, depth + 1))?;
        self.indent(depth)?;
        self.write("}")
    }

    fn attributes(&mut self, node: &Node) -> Fallible<()> {
        let weight = (node.weight != 1.0).then(|| format!("$weight: {};", short(node.weight)));
        if node.terms().is_some_and(|terms| terms.is_exact() && terms.role.is_text()) {
            return weight.map_or(Ok(()), |weight| self.write(format!(" => {{{weight}}}")));
        }
        let mut attributes = Vec::from_iter(weight);
        attributes.extend(node.nearness.slop.map(|slop| format!("$slop: {slop};")));
        if node.nearness != Nearness::default() {
            attributes.push(format!("$inorder: {};", node.nearness.is_ordered));
        }
        if attributes.is_empty() { Ok(()) } else { self.write(format!(" => {{ {} }}", attributes.join(" "))) }
    }
}
