//! A command that deletes keys and then drops indexes drops only those that existed when it began.

use keypact_resp::Value;

use super::definitions::Scene;
use crate::internal::NodeBug;

const OLD: &str = "FT.CREATE old PREFIX 1 own: SCHEMA n NUMERIC";
const NEW: &str = "FT.CREATE new PREFIX 1 new: SCHEMA n NUMERIC";

/// The names of the indexes and aliases of the selected database.
fn names(scene: &mut Scene) -> Vec<String> {
    let Value::Array(commands) = scene.call(scene.leader, "FT._DEFINITIONS") else { panic!("no list") };
    let name = |command: &Value| match command {
        Value::Array(words) => words[1].as_bytes().unwrap().escape_ascii().to_string(),
        other => panic!("{other:?}"),
    };
    commands.iter().map(name).collect()
}

/// Runs the changes while `command` waits for the partition of `own`. Returns its reply.
fn overlap(scene: &mut Scene, command: &str, changes: &[&str]) -> String {
    scene.cluster.paused.insert(scene.victim);
    let asked = scene.cluster.ask(scene.leader, 2, command);
    scene.cluster.settle();
    scene.succeed(scene.leader, changes);
    assert_eq!(scene.cluster.answer(asked), None, "{command} must outlast the changes");
    scene.cluster.paused.clear();
    scene.cluster.until_told(&[asked]).remove(0)
}

fn names_after(flush: &str, changes: &[&str]) -> Vec<String> {
    let mut scene = Scene::new(&[OLD, "FT.ALIASADD live old"]);
    assert_eq!(overlap(&mut scene, flush, changes), "+OK");
    names(&mut scene)
}

#[test]
fn an_index_that_is_created_during_a_flush_stays_with_its_documents() {
    let changes = ["HSET new:k n 1", NEW];
    for flush in ["FLUSHDB", "FLUSHALL"] {
        let mut scene = Scene::new(&[OLD]);
        assert_eq!(overlap(&mut scene, flush, &changes), "+OK");
        assert_eq!(names(&mut scene), ["new"], "{flush}");
        let found = scene.call(scene.leader, "FT.SEARCH new * LIMIT 0 0");
        assert_eq!(found, Value::Array(vec![Value::Integer(1)]), "{flush}");
    }
    assert!(NodeBug::FlushDropsNewIndex.planted_in(|| names_after("FLUSHDB", &changes)).is_empty());
}

#[test]
fn an_altered_index_is_old_and_an_alias_follows_its_index() {
    let changes = [NEW, "FT.ALTER old SCHEMA ADD m TAG", "FT.ALIASADD late old", "FT.ALIASUPDATE live new"];
    assert_eq!(names_after("FLUSHALL", &changes), ["new", "live"]);
}

#[test]
fn an_index_is_new_even_if_it_has_the_definition_of_a_dropped_one() {
    assert_eq!(names_after("FLUSHDB", &["FT.DROPINDEX old", OLD]), ["old"]);
}

#[test]
fn flushall_spares_only_the_new_indexes_of_other_databases() {
    let mut scene = Scene::new(&["SELECT 1", OLD]);
    assert_eq!(overlap(&mut scene, "FLUSHALL", &["SELECT 1", NEW]), "+OK");
    assert_eq!(names(&mut scene), ["new"]);
}

#[test]
fn a_drop_with_documents_spares_the_successor_of_its_index() {
    let mut scene = Scene::new(&[OLD, "HSET own:k n 1"]);
    let other = (1..=3).find(|node| ![scene.leader, scene.victim].contains(node)).unwrap();
    let deleting = scene.cluster.ask(other, 2, "FT.DROPINDEX old DD");
    // The partition has deleted the document, and its reply is on the way.
    let group = scene.cluster.nodes[&scene.victim].catalog().resolve(0, b"own:k").unwrap();
    while scene.cluster.nodes[&scene.victim].partitions().any(|(id, it)| id == group && it.len() == 1) {
        if !scene.cluster.settle_step() {
            scene.cluster.wake_next();
        }
    }
    scene.cluster.paused.insert(other);
    scene.succeed(scene.leader, &["FT.DROPINDEX old", OLD]);
    scene.cluster.paused.clear();
    assert_eq!(scene.cluster.until_told(&[deleting]), ["-Unknown"]);
    assert_eq!(names(&mut scene), ["old"]);
}

#[test]
fn a_flush_at_a_node_that_was_stalled_drops_an_index_that_it_has_missed() {
    let mut scene = Scene::new(&[OLD]);
    scene.change_during_stall(&[NEW]);
    assert!(scene.cluster.call(scene.victim, 2, "FLUSHDB").is_ok());
    assert!(names(&mut scene).is_empty());
}
