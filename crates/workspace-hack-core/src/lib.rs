//! The part of `keypact-workspace-hack` that the small libraries need. Their tests and examples depend only on this part, so that they
//! do not wait for the dependencies of the server.
