//! The catalog as checkpoint chunks.
//!
//! Version 1 is a single chunk: index, cluster name, nodes, keyspaces and, optionally, removed nodes. Version 2 is [`MAGIC`] followed by
//! tagged sections, cut into chunks anywhere. From version 3 on, a section holds the version, and others the relocations,
//! the readers, the displaced nodes, the feeds' lineages, the retired groups and the gateways, if there are any.

use std::ops::Bound;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use keypact_protocol::DecodeError;
use keypact_support::sorted::SortedMap;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::command::Keyspace;
use crate::catalog::Catalog;
use crate::keyspaces::databases::Databases;
use crate::keyspaces::relocation::Relocations;
use crate::nodes::roster::{Member, Roster};
use crate::tables::distances::Distances;
use crate::tables::followers::Followers;
use crate::tables::{Rows, Table, Tables};
use crate::topology::Topology;
use crate::version::{Feature, Version};

/// Version 1 cannot begin like this: its first field is a varint of at most ten bytes.
const MAGIC: &[u8] = b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02";
const CHUNK_BYTES: usize = 256 << 10;
/// More than the limits on tables, groups and controller states allow.
const SNAPSHOT_BYTES_MAX: usize = 1 << 30;

const SECTION_MEMBERS: u8 = 1;
const SECTION_TOPOLOGY: u8 = 2;
const SECTION_RECORDS: u8 = 3;
const SECTION_VERSION: u8 = 4;
const SECTION_RELOCATIONS: u8 = 5;
const SECTION_READERS: u8 = 6;
const SECTION_DISPLACED: u8 = 7;
const SECTION_LINEAGES: u8 = 8;
const SECTION_RETIRED_GROUPS: u8 = 9;
const SECTION_GATEWAYS: u8 = 10;

const INVALID: DecodeError = DecodeError::new("a catalog");

impl Catalog {
    /// The whole catalog in the format of its cluster version. At version 1 it fits one checkpoint chunk.
    #[must_use]
    pub fn to_chunk(&self) -> Bytes {
        CatalogWriter::new(self).collect::<Vec<_>>().concat().into()
    }

    /// Reads back what [`Catalog::to_chunk`] wrote.
    ///
    /// # Errors
    /// [`DecodeError`] for anything else.
    pub fn from_chunk(bytes: &[u8]) -> Result<Catalog, DecodeError> {
        let Some(mut rest) = bytes.strip_prefix(MAGIC) else { return from_version_1(bytes) };
        let (applied_index, cluster, roster) = section(SECTION_MEMBERS, &mut rest)?;
        let mut topology: Topology = section(SECTION_TOPOLOGY, &mut rest)?;
        let tables = Tables::restored(section(SECTION_RECORDS, &mut rest)?);
        let version = stored_version(&mut rest)?;
        if rest.first() == Some(&SECTION_RELOCATIONS) {
            topology.set_relocations(section(SECTION_RELOCATIONS, &mut rest)?);
        }
        if rest.first() == Some(&SECTION_READERS) {
            topology.load_readers(section(SECTION_READERS, &mut rest)?).ok_or(INVALID)?;
        }
        if rest.first() == Some(&SECTION_DISPLACED) {
            topology.set_displaced(section(SECTION_DISPLACED, &mut rest)?);
        }
        if rest.first() == Some(&SECTION_LINEAGES) {
            topology.set_lineages(section(SECTION_LINEAGES, &mut rest)?);
        }
        if rest.first() == Some(&SECTION_RETIRED_GROUPS) {
            topology.set_retired_groups(section(SECTION_RETIRED_GROUPS, &mut rest)?);
        }
        if !rest.is_empty() {
            topology.set_gateways(section(SECTION_GATEWAYS, &mut rest)?);
        }
        let topology = Arc::new(topology);
        let mut catalog =
            Catalog { applied_index, version, cluster, roster, topology, tables, ..Catalog::default() };
        // The routes index by what was decoded, so these checks come before they are built.
        if !rest.is_empty()
            || !catalog.roster.is_sound()
            || !catalog.topology.is_consistent()
            || Databases::stored_in(&catalog.tables).is_none()
        {
            return Err(INVALID);
        }
        catalog.followers = Followers::stored_in(&catalog.tables);
        catalog.distances = Distances::stored_in(&catalog.tables);
        catalog.rebuild_routes();
        Ok(catalog)
    }
}

fn section<T: DeserializeOwned>(tag: u8, bytes: &mut &[u8]) -> Result<T, DecodeError> {
    let body = bytes.strip_prefix(&[tag]).ok_or(DecodeError::new("a known catalog section"))?;
    let (value, rest) = postcard::take_from_bytes(body).map_err(|_| INVALID)?;
    *bytes = rest;
    Ok(value)
}

fn stored_version(bytes: &mut &[u8]) -> Result<Version, DecodeError> {
    if bytes.is_empty() {
        return Ok(Version(Feature::Keyspaces.version()));
    }
    let version = section(SECTION_VERSION, bytes)?;
    Feature::StoredVersion.is_in(version).then_some(Version(version)).ok_or(INVALID)
}

fn from_version_1(bytes: &[u8]) -> Result<Catalog, DecodeError> {
    let ((applied_index, cluster, nodes, summaries), rest) =
        postcard::take_from_bytes::<(u64, String, Vec<Member>, Vec<Keyspace>)>(bytes).map_err(|_| INVALID)?;
    let gone = if rest.is_empty() { Vec::new() } else { postcard::from_bytes(rest).map_err(|_| INVALID)? };
    let roster = Roster::restored(nodes, gone).ok_or(DecodeError::new("a catalog's nodes"))?;
    Ok(Catalog { applied_index, cluster, roster, summaries, ..Catalog::default() })
}

fn put(value: &impl Serialize, out: &mut BytesMut) {
    out.extend_from_slice(&postcard::to_vec(value).expect("a vector takes any length"));
}

/// The chunks of a catalog. Each takes time in proportion to its own size.
#[derive(Debug, Default)]
pub struct CatalogWriter {
    encoded: BytesMut,
    /// The tables that are not fully encoded, and the last encoded key of the first.
    tables: SortedMap<Table, Rows>,
    cursor: Option<Bytes>,
    /// What follows the tables.
    last_sections: BytesMut,
}

impl CatalogWriter {
    /// The catalog as it is now, in one or more chunks for a [`CatalogLoader`]. The tables are encoded as the chunks are taken.
    pub fn new(catalog: &Catalog) -> CatalogWriter {
        let index = catalog.applied_index;
        let roster = &catalog.roster;
        let mut writer = CatalogWriter::default();
        let out = &mut writer.encoded;
        if !catalog.supports(Feature::Keyspaces) {
            put(&(index, &catalog.cluster, roster.nodes(), &catalog.summaries, roster.gone()), out);
            return writer;
        }
        out.extend_from_slice(MAGIC);
        put(&(SECTION_MEMBERS, index, &catalog.cluster, roster), out);
        put(&(SECTION_TOPOLOGY, &*catalog.topology), out);
        put(&(SECTION_RECORDS, catalog.tables.stored().len()), out);
        writer.tables = catalog.tables.stored().clone();
        if catalog.supports(Feature::StoredVersion) {
            put(&(SECTION_VERSION, catalog.version()), &mut writer.last_sections);
        }
        if *catalog.topology.relocations() != Relocations::default() {
            put(&(SECTION_RELOCATIONS, catalog.topology.relocations()), &mut writer.last_sections);
        }
        let readers = catalog.topology.stored_readers();
        if !readers.is_empty() {
            put(&(SECTION_READERS, readers), &mut writer.last_sections);
        }
        if !catalog.topology.displaced().is_empty() {
            put(&(SECTION_DISPLACED, catalog.topology.displaced()), &mut writer.last_sections);
        }
        if *catalog.topology.lineages() != Default::default() {
            put(&(SECTION_LINEAGES, catalog.topology.lineages()), &mut writer.last_sections);
        }
        if !catalog.topology.retired_groups().is_empty() {
            put(&(SECTION_RETIRED_GROUPS, catalog.topology.retired_groups()), &mut writer.last_sections);
        }
        if !catalog.topology.gateways().is_empty() {
            put(&(SECTION_GATEWAYS, catalog.topology.gateways()), &mut writer.last_sections);
        }
        writer
    }
}

impl Iterator for CatalogWriter {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let out = &mut self.encoded;
        'tables: while let Some(entry) = self.tables.first_entry().filter(|_| out.len() < CHUNK_BYTES) {
            let table = entry.get();
            let start = self.cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
            if start == Bound::Unbounded {
                put(&(entry.key(), table.rows.len()), out);
            }
            for (key, value) in table.rows.range::<Bytes, _>((start, Bound::Unbounded)) {
                for bytes in [key, value] {
                    put(&bytes.len(), out);
                    out.extend_from_slice(bytes);
                }
                if out.len() >= CHUNK_BYTES {
                    self.cursor = Some(key.clone());
                    break 'tables;
                }
            }
            put(&(table.revision, table.bytes), out);
            entry.remove();
        }
        if self.tables.is_empty() {
            out.extend_from_slice(&self.last_sections.split());
        }
        (!out.is_empty()).then(|| out.split_to(out.len().min(CHUNK_BYTES)).freeze())
    }
}

/// Collects the chunks of a catalog of any version.
#[derive(Debug, Default)]
pub struct CatalogLoader {
    bytes: Vec<u8>,
}

impl CatalogLoader {
    pub fn chunk(&mut self, chunk: &[u8]) -> Result<(), DecodeError> {
        if self.bytes.len() + chunk.len() > SNAPSHOT_BYTES_MAX {
            return Err(INVALID);
        }
        self.bytes.extend_from_slice(chunk);
        Ok(())
    }

    pub fn finish(self) -> Result<Catalog, DecodeError> {
        Catalog::from_chunk(&self.bytes)
    }
}
