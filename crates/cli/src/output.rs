//! What people and programs read.

use comfy_table::{CellAlignment, Table, presets};
pub(crate) use keypact_migrate::output::{note, say, say_json};
pub(crate) use keypact_node::internal::{agreeing, counted, grouped};

/// A table without frame; columns named in `right` are numbers.
pub(crate) fn table(header: &[&str], right: &[&str], rows: &[Vec<String>]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header.iter().map(ToString::to_string));
    for row in rows {
        assert_eq!(row.len(), header.len(), "a row has a cell for each column");
        table.add_row(row);
    }
    for (index, name) in header.iter().enumerate() {
        if right.contains(name)
            && let Some(column) = table.column_mut(index)
        {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    let text = table.to_string();
    text.lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_aligns_numbers_right() {
        let rows = [vec!["a".to_owned(), "5".to_owned()], vec!["bb".to_owned(), "10".to_owned()]];
        let text = table(&["name", "count"], &["count"], &rows);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 3, "{text}");
        assert!(lines[1].ends_with(" 5") && lines[2].ends_with("10"), "{text}");
        assert_eq!(lines[1].len(), lines[2].len(), "{text}");
    }
}
