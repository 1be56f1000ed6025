//! Recognizes an S3 server's answer that it lacks a feature.
//!
//! The S3 client retries every status from 500 on, including 501 Not Implemented, and its errors hide the status. So the answers
//! are examined below it, in the HTTP client.

use std::error::Error;

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use reqwest::header::IF_NONE_MATCH;

/// Error codes with status 400 that concern the transfer or the credentials, whatever the request's headers are.
const UNRELATED_CODES: [&str; 4] = ["RequestTimeout", "IncompleteBody", "BadDigest", "ExpiredToken"];

/// The server does not support the request, and has not executed it.
#[derive(Debug, thiserror::Error)]
#[error("the server does not support this request, and answers {status}: {body}")]
pub(crate) struct Refusal {
    status: u16,
    body: String,
}

impl Refusal {
    pub(crate) fn is_cause_of(error: &(dyn Error + 'static)) -> bool {
        std::iter::successors(Some(error), |error| (*error).source()).any(|cause| cause.is::<Refusal>())
    }
}

fn is_refusal(is_conditional: bool, status: u16, body: &str) -> bool {
    let has_code = |code: &str| body.contains(&format!("<Code>{code}</Code>"));
    // Some servers treat a header that they do not know as a malformed or forbidden request.
    let rejects_header = matches!(status, 400 | 403 | 405) && !UNRELATED_CODES.into_iter().any(has_code);
    status == 501 || is_conditional && (rejects_header || has_code("NotImplemented"))
}

/// Makes HTTP clients that fail with a [`Refusal`], which is not retried.
#[derive(Debug)]
pub(crate) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Service(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct Service(HttpClient);

#[async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_conditional = request.headers().contains_key(IF_NONE_MATCH);
        let response = self.0.execute(request).await?;
        let status = response.status().as_u16();
        if status < 400 {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        // The status still decides if the body is cut off.
        let body = String::from_utf8_lossy(&body.bytes().await.unwrap_or_default()).into_owned();
        if is_refusal(is_conditional, status, &body) {
            return Err(HttpError::new(HttpErrorKind::Unknown, Refusal { status, body }));
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passing_failure_is_no_refusal() {
        let rows = [
            (true, 501, "", true),
            (false, 501, "", true),
            (true, 400, "InvalidArgument", true),
            (true, 500, "NotImplemented", true),
            (false, 400, "InvalidArgument", false),
            (true, 400, "RequestTimeout", false),
            (true, 409, "ConditionalRequestConflict", false),
            (true, 412, "PreconditionFailed", false),
            (true, 500, "InternalError", false),
            (true, 503, "SlowDown", false),
        ];
        for (is_conditional, status, code, expected) in rows {
            let body = format!("<Error><Code>{code}</Code></Error>");
            assert_eq!(is_refusal(is_conditional, status, &body), expected, "{status} {code}");
        }
    }
}
