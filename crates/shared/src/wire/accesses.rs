//! How a node learns the replicas' figures for `OBJECT FREQ` and `OBJECT IDLETIME`. It needs `Feature::AccessSurveys`.

use keypact_support::blob::Blob;
use serde::{Deserialize, Serialize};

/// Names a survey among all that a node has ever begun.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SurveyId {
    pub boot_id: u64,
    pub session: u64,
    /// The order of its first command in the connection.
    pub order: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FigureRequest {
    pub group: u64,
    pub key: Blob,
    /// Otherwise it asks for the idle time.
    pub wants_frequency: bool,
}

/// Variants are encoded by position: only append.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Message {
    Ask(SurveyId, Vec<FigureRequest>),
    /// One for each request; `None` where the sender has no figure.
    Figures(SurveyId, Vec<Option<i64>>),
}
