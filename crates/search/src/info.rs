//! `FT.INFO`: the definition, and the sums of the partitions' figures.

use keypact_data::Command;
use keypact_data::internal::handlers::*;

use crate::access::Disclosure;
use crate::definition::{Definition, FIELD_FLAGS, Field, FieldKind};
use crate::reader::{DOCUMENT_NS, Reader};
use crate::rows::{self, as_number};
use crate::source::Locator;
use crate::words::Fallible;

const SIZES: [&str; 4] = ["inverted_sz_mb", "vector_index_sz_mb", "doc_table_size_mb", "key_table_size_mb"];

/// Clients convert these to numbers. Keypact counts their memory under [`SIZES`].
const MERGED_SIZES: [&str; 5] = [
    "offset_vectors_sz_mb",
    "sortable_values_size_mb",
    "tag_overhead_sz_mb",
    "text_overhead_sz_mb",
    "geoshapes_sz_mb",
];

/// The first fields of the reply are those of RediSearch 2.6 in its order, because node-redis 4 reads them by
/// position. A figure that Keypact does not count is null.
const LAYOUT: &str = "index_name index_options index_definition attributes num_docs max_doc_id num_terms \
    num_records inverted_sz_mb vector_index_sz_mb total_inverted_index_blocks offset_vectors_sz_mb \
    doc_table_size_mb sortable_values_size_mb key_table_size_mb records_per_doc_avg bytes_per_record_avg \
    offsets_per_term_avg offset_bits_per_record_avg hash_indexing_failures indexing percent_indexed gc_stats \
    cursor_stats";

/// A partition's row has a key that could not be indexed and the reason, then these figures, and then the sizes.
const SCANNED: usize = 2;
const FAILURES: usize = 3;
const POSTINGS: usize = 4;
const FIRST_SIZE: usize = 5;

pub(crate) fn answer(reader: &Reader<'_>, scanned: Option<f64>) -> Reply {
    let contents = reader.contents;
    reader.charge(contents.failures.len() * DOCUMENT_NS)?;
    let failures = || contents.failures.iter().filter(|(key, _)| reader.may_see(key));
    let mut row =
        failures().next().map_or(vec![Value::Null; 2], |(key, reason)| vec![copied(key), copied(reason)]);
    row.push(Value::Double(scanned.unwrap_or(1.0)));
    let (postings, sizes) = match reader.patterns {
        Some(_) => visible_figures(reader)?,
        None => (contents.posting_count(), contents.sizes()),
    };
    row.extend([failures().count(), postings].into_iter().chain(sizes).map(number));
    Ok(rows::encode(reader.totals()?[0] as usize, [row]))
}

/// The number of postings and the [sizes](SIZES) for a user who may read only some keys. The totals would tell it of the others.
fn visible_figures(reader: &Reader<'_>) -> Fallible<(usize, [usize; 4])> {
    let mut postings = 0;
    let mut sizes = [0; 4];
    for id in reader.visible(reader.all()?)? {
        let document = reader.document(id);
        reader.charge(DOCUMENT_NS + document.packed_terms.len() + reader.definition.fields.len())?;
        postings += document.terms().count();
        for (sum, size) in sizes.iter_mut().zip(reader.contents.sizes_of(id, document)) {
            *sum += size;
        }
    }
    Ok((postings, sizes))
}

pub(crate) fn merge(definition: &Definition, answers: Vec<Value>, command: &Command) -> Reply {
    let resp3 = command.is_resp3();
    let disclosure = &Disclosure::new(definition, command);
    let (documents, rows) = rows::decode(answers, FIRST_SIZE + SIZES.len())?;
    let sum = |column: usize| rows.iter().filter_map(|row| as_number(&row[column])).sum::<f64>() + 0.0;
    let scanned = if rows.is_empty() { 1.0 } else { sum(SCANNED) / rows.len() as f64 };
    let failure = |column: usize| {
        rows.iter().find(|row| !row[0].is_null()).map_or(Value::bulk("N/A"), |row| row[column].clone())
    };
    let sizes = (FIRST_SIZE..).zip(SIZES).map(|(column, name)| (name, sum(column) / f64::from(1 << 20)));
    let schema = definition.fields.iter().filter(|_| disclosure.shows_schema);
    let mut fields = vec![
        ("index_name", copied(definition.name())),
        ("index_options", describe_options(definition)),
        ("index_definition", describe(definition, disclosure, resp3)),
        ("attributes", array(schema.map(|field| describe_field(definition, field, disclosure, resp3)))),
        ("num_docs", number(documents)),
        ("num_records", unsigned(sum(POSTINGS) as u64)),
        ("total_index_memory_sz_mb", double(sizes.clone().map(|(_, size)| size).sum(), resp3)),
    ];
    fields.extend(sizes.map(|(name, size)| (name, double(size, resp3))));
    fields.extend(MERGED_SIZES.map(|name| (name, double(0.0, resp3))));
    fields.extend(definition.temporary_seconds.map(|seconds| ("temporary_seconds", unsigned(seconds))));
    // Redis has NaN for an empty index, which older clients cannot parse in RESP3.
    let average = |total: f64, count: f64| double(if count > 0.0 { total / count } else { 0.0 }, resp3);
    let failures = unsigned(sum(FAILURES) as u64);
    fields.extend([
        ("hash_indexing_failures", failures.clone()),
        ("indexing", number(scanned < 1.0)),
        ("percent_indexed", double(scanned, resp3)),
        ("records_per_doc_avg", average(sum(POSTINGS), documents as f64)),
        ("bytes_per_record_avg", average(sum(FIRST_SIZE), sum(POSTINGS))),
        ("total_inverted_index_blocks", unsigned(0)),
        ("total_indexing_time", Value::Null),
        ("number_of_uses", Value::Null),
        ("cleaning", unsigned(0)),
        ("gc_stats", named([])),
        ("cursor_stats", named([])),
        ("vector_search", vector_method(vector_fields(definition).any(|(_, is_quantized)| is_quantized))),
        ("vector_fields", describe_vector_fields(definition, disclosure)),
        (
            "Index Errors",
            named([
                ("indexing failures", failures),
                ("last indexing error", failure(1)),
                ("last indexing error key", failure(0)),
            ]),
        ),
    ]);
    let mut ordered = Vec::new();
    for name in LAYOUT.split(' ') {
        let at = fields.iter().position(|field| field.0 == name);
        ordered.push(at.map_or((name, Value::Null), |at| fields.remove(at)));
    }
    let stop_words = definition.analyzer.stop_words.as_ref();
    let stop_words = stop_words.map(|words| disclosure.stop_words(words.iter().map(|word| &word[..])));
    ordered.extend(stop_words.map(|words| ("stopwords_list", words)));
    Ok(named(ordered.into_iter().chain(fields)))
}

/// The name of each vector field, and whether it is searched by its codes.
fn vector_fields(definition: &Definition) -> impl Iterator<Item = (&[u8], bool)> {
    definition.fields.iter().filter_map(|field| match &field.kind {
        FieldKind::Vector(space) => Some((&field.name[..], space.quantizer().is_some())),
        _ => None,
    })
}

fn vector_method(is_quantized: bool) -> Value {
    Value::bulk(if is_quantized { "quantized" } else { "exact" })
}

fn describe_vector_fields(definition: &Definition, disclosure: &Disclosure) -> Value {
    Value::Map(
        vector_fields(definition)
            .filter(|_| disclosure.shows_schema)
            .map(|(name, is_quantized)| (disclosure.field(name), vector_method(is_quantized)))
            .collect(),
    )
}

fn double(number: f64, resp3: bool) -> Value {
    if resp3 { Value::Double(number) } else { rows::show(Value::Double(number), false) }
}

fn describe_options(definition: &Definition) -> Value {
    /// Redis widens a schema with more text fields by itself.
    const NARROW_FIELDS_MAX: usize = 32;
    let texts = definition.fields.iter().filter(|field| matches!(field.kind, FieldKind::Text { .. })).count();
    let options = ["NOFREQS", "NOFIELDS", "NOOFFSETS", "NOHL", "MAXTEXTFIELDS"].into_iter();
    let applies = |option: &&str| {
        definition.hints.contains(option)
            || (*option == "NOHL" && definition.hints.contains(&"NOOFFSETS"))
            || (*option == "MAXTEXTFIELDS" && texts > NARROW_FIELDS_MAX)
    };
    array(options.filter(applies).map(Value::bulk))
}

fn describe(definition: &Definition, disclosure: &Disclosure, resp3: bool) -> Value {
    let source = |name, locator: &Option<Locator>| Some((name, disclosure.field(&locator.as_ref()?.text)));
    let mut fields = vec![
        ("key_type", Value::bulk(if definition.is_on_hashes() { "HASH" } else { "JSON" })),
        ("prefixes", disclosure.prefixes(definition.prefixes())),
    ];
    fields.extend(definition.filter.as_ref().map(|filter| ("filter", disclosure.values(&filter.text))));
    fields.extend(
        Some(definition.analyzer.language.0)
            .filter(|name| *name != "english")
            .map(|name| ("default_language", Value::bulk(name))),
    );
    fields.extend(source("language_field", &definition.language_field));
    fields.push(("default_score", double(definition.score, resp3)));
    fields.extend(source("score_field", &definition.score_field));
    fields.extend(source("payload_field", &definition.payload_field));
    fields.push(("indexes_all", Value::bulk(if definition.indexes_all { "true" } else { "false" })));
    named(fields)
}

fn describe_field(definition: &Definition, field: &Field, disclosure: &Disclosure, resp3: bool) -> Value {
    let mut fields = vec![
        ("identifier", disclosure.field(&field.locator.text)),
        ("attribute", disclosure.field(&field.name)),
        ("type", Value::bulk(field.kind.name())),
    ];
    match &field.kind {
        FieldKind::Tag { separator } => fields.push(("SEPARATOR", copied(separator.as_slice()))),
        FieldKind::Text { weight } => fields.push(("WEIGHT", double(*weight, resp3))),
        FieldKind::Vector(space) => fields.extend(space.describe()),
        FieldKind::Shape(coordinates) => fields.push(("coord_system", Value::bulk(coordinates.name()))),
        FieldKind::Numeric | FieldKind::Geo => {}
    }
    let sorts_as_stored = field.has("SORTABLE")
        && (!definition.is_on_hashes()
            || matches!(field.kind, FieldKind::Numeric)
            || field.has("CASESENSITIVE"));
    let flags = FIELD_FLAGS.into_iter().filter(|flag| field.has(flag) || (*flag == "UNF" && sorts_as_stored));
    let flags = flags.map(Value::bulk);
    match resp3 {
        true => named(fields.into_iter().chain([("flags", array(flags))])),
        false => array(fields.into_iter().flat_map(|(name, value)| [Value::bulk(name), value]).chain(flags)),
    }
}
