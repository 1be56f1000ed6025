//! Reads a table of expected verdicts.

use std::path::Path;

use csv::{ReaderBuilder, StringRecord, Trim};

use crate::{CheckError, Limits, Options, text};

const COLUMNS: [&str; 3] = ["path", "check", "valid"];

/// One row of the table.
pub(crate) struct Expectation {
    pub(crate) path: String,
    pub(crate) check: String,
    pub(crate) valid: bool,
    pub(crate) options: Options,
}

/// Reads the rows below the header, of which there must be at least one. Ignores lines above the header,
/// empty rows and extra columns.
pub(crate) fn read(table: &Path, limits: &Limits) -> Result<Vec<Expectation>, CheckError> {
    let text = text::read(table)?;
    let error = |line: usize, column: usize, problem: String| CheckError::Expected {
        path: table.to_path_buf(),
        line: line as u32 + 1,
        column: column as u32 + 1,
        problem,
    };
    let mut lines = text.lines().enumerate();
    let (delimiter, columns) = lines.find_map(|(_, line)| header(line)).ok_or_else(|| {
        error(
            0,
            0,
            "the columns must be path, check, valid, separated by tabs, commas or semicolons".to_owned(),
        )
    })?;
    let mut rows = Vec::new();
    for (number, line) in lines {
        let cells = cells(line, delimiter);
        if cells.iter().all(str::is_empty) {
            continue;
        }
        let [Some(path), Some(check), Some(valid)] = columns.map(|column| cells.get(column)) else {
            let needed = columns.iter().max().map_or(0, |last| last + 1);
            return Err(error(number, 0, format!("{} columns instead of {needed}", cells.len())));
        };
        let in_cell = |cell: &str, problem| {
            error(number, line[..line.rfind(cell).unwrap_or(0)].chars().count(), problem)
        };
        let valid = match valid.to_ascii_lowercase().as_str() {
            "true" | "yes" | "1" => true,
            "false" | "no" | "0" => false,
            _ => return Err(in_cell(valid, format!("{valid:?} is not true or false"))),
        };
        let options =
            Options::parse(check, *limits).map_err(|problem| in_cell(check, problem.to_string()))?;
        rows.push(Expectation { path: path.to_owned(), check: check.to_owned(), valid, options });
    }
    if rows.is_empty() {
        return Err(error(0, 0, "the table has no rows: nothing was checked".to_owned()));
    }
    Ok(rows)
}

/// The delimiter and the positions of [`COLUMNS`], if this line is the header.
fn header(line: &str) -> Option<(u8, [usize; 3])> {
    b"\t,;|".iter().find_map(|&delimiter| {
        let cells = cells(line, delimiter);
        let [path, check, valid] =
            COLUMNS.map(|name| cells.iter().position(|cell| cell.eq_ignore_ascii_case(name)));
        Some((delimiter, [path?, check?, valid?]))
    })
}

/// Parsed line by line, so that a stray quote cannot swallow the rows after it.
fn cells(line: &str, delimiter: u8) -> StringRecord {
    let reader = ReaderBuilder::new()
        .delimiter(delimiter)
        .has_headers(false)
        .trim(Trim::All)
        .from_reader(line.as_bytes());
    let record = reader.into_records().next().transpose();
    record.expect("one line of UTF-8 in memory is always a record").unwrap_or_default()
}
