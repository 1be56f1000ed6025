//! The part of the etcd v3 API that the catalog uses.
