//! The note for a keyspace that has too few partitions to use the cluster's cores.

use serde_json::Value as Json;

use crate::cmd::keyspace::render::items;
use crate::output::counted;

/// The arguments are the replies of `KEYSPACE INFO` and `KEYSPACE NODES`.
pub(super) fn note(info: &Json, nodes: &Json) -> Option<String> {
    let usable = || items(nodes).iter().filter(|row| row["drained"] != true && row["edge"] != true);
    let layout = items(&info["layout"]);
    let replicas: Vec<&Json> = layout.iter().flat_map(|partition| items(&partition["replicas"])).collect();
    let is_idle = |row: &&Json| row["core"].is_u64() && replicas.iter().all(|it| it["node"] != row["node"]);
    let idle = usable().filter(is_idle).count();
    let cores = usable().count();
    // A range keyspace splits by itself, and a keyspace with enough partitions is only being moved.
    if idle == 0 || layout.len() >= cores || info["partitioning"] == "range" {
        return None;
    }
    let name = info["name"].as_str()?;
    Some(format!(
        "With {}, {name} leaves {idle} of the {cores} cores without any of its work. If the others are saturated, \
         `KEYSPACE ALTER {name} PARTITIONS {cores}` spreads it over all; add DRYRUN to see which commands that affects.",
        counted(layout.len(), "partition")
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_cores_without_a_replica_get_the_note() {
        let info = |nodes: &[u64]| {
            let layout: Vec<Json> = nodes.iter().map(|node| json!({"replicas": [{"node": node}]})).collect();
            json!({"name": "default", "partitioning": "hash", "layout": layout})
        };
        let cores =
            json!([{"node": 1, "core": 1}, {"node": 2, "core": 2}, {"node": 3, "core": 3, "drained": true}]);
        let text = note(&info(&[1]), &cores).unwrap();
        assert!(text.contains("1 of the 2 cores") && text.contains("ALTER default PARTITIONS 2"), "{text}");
        assert_eq!(note(&info(&[1, 2]), &cores), None);
        assert_eq!(note(&info(&[1]), &json!([{"node": 1, "core": null}, {"node": 2}])), None);
    }
}
