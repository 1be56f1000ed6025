//! A connection to one member of an etcd cluster. Nothing is retried.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use prost::Message;
use tokio::sync::oneshot;
use tonic::client::Grpc;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::Config;
use crate::messages::{
    AuthenticateRequest, AuthenticateResponse, Compare, KeyRange, KeyValue, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseResponse, PutRequest, RangeResponse, RequestOp, TARGET_MOD_REVISION,
    TxnRequest, TxnResponse, WatchRequest, WatchResponse,
};

/// The limit on connecting, and on each request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// etcd checks passwords with a deliberately slow hash.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A request failed. A write may still take effect.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    /// The outer errors of a transport failure only name layers.
    fn root_cause(mut error: &dyn std::error::Error) -> Error {
        while let Some(source) = error.source() {
            error = source;
        }
        Error(error.to_string())
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        std::error::Error::source(&status)
            .map_or_else(|| Error(status.message().to_owned()), Error::root_cause)
    }
}

impl From<tonic::transport::Error> for Error {
    fn from(error: tonic::transport::Error) -> Error {
        Error::root_cause(&error)
    }
}

/// Writes that take effect together, if all conditions hold. By default etcd allows 128 of them, and 1.5 MiB.
#[derive(Debug, Default)]
#[must_use]
pub struct Transaction(TxnRequest);

impl Transaction {
    /// Requires that the key was last changed at this revision; 0 requires that it does not exist.
    pub fn when(mut self, key: String, mod_revision: i64) -> Transaction {
        self.0.compare.push(Compare { target: TARGET_MOD_REVISION, key, mod_revision: Some(mod_revision) });
        self
    }

    /// Sets a key, which expires with `lease` if there is one.
    pub fn put(mut self, key: String, value: Bytes, lease: Option<i64>) -> Transaction {
        let put = PutRequest { key, value, lease: lease.unwrap_or(0) };
        self.0.success.push(RequestOp { put: Some(put), delete_range: None });
        self
    }

    /// Deletes keys.
    pub fn delete(mut self, keys: Range<String>) -> Transaction {
        self.0.success.push(RequestOp { put: None, delete_range: Some(key_range(keys, 0)) });
        self
    }
}

fn key_range(keys: Range<String>, limit: u32) -> KeyRange {
    KeyRange { key: keys.start, range_end: keys.end, limit: limit.into() }
}

/// Keeps a call's request stream open until it is dropped. etcd's gRPC proxy cancels a streaming call that is half-closed.
type KeepOpen = oneshot::Sender<()>;

/// Notifications that keys in a range have changed.
#[derive(Debug)]
pub struct Watch {
    responses: Streaming<WatchResponse>,
    _requests: KeepOpen,
}

impl Watch {
    /// Waits for a change. Returns `false` if compaction has ended the watch: changes were missed then. Safe to cancel.
    ///
    /// # Errors
    /// The watch ended for another reason.
    pub async fn changed(&mut self) -> Result<bool, Error> {
        match self.responses.message().await? {
            Some(response) if response.compact_revision > 0 => Ok(false),
            Some(response) if response.canceled => {
                Err(Error(format!("the watch was cancelled: {}", response.cancel_reason)))
            }
            Some(_) => Ok(true),
            None => Err(Error("the watch ended".to_owned())),
        }
    }
}

/// An authenticated connection. Each method fails with an [`Error`] if etcd refuses, has no leader, or does not respond in time.
pub struct Client {
    channel: Channel,
    metadata: MetadataMap,
}

impl Client {
    /// Connects to one of the configured endpoints. Certificate files are read each time.
    pub async fn connect(config: &Config, address: &str) -> Result<Client, Error> {
        Client::boxed_connect(config, address).await
    }

    /// Reads the first `limit` keys of a range, linearizably.
    pub async fn range(&self, keys: Range<String>, limit: u32) -> Result<Vec<KeyValue>, Error> {
        self.boxed_range(keys, limit).await
    }

    /// Returns the revision of the writes, or `None` if a condition did not hold.
    pub async fn commit(&self, transaction: Transaction) -> Result<Option<i64>, Error> {
        self.boxed_commit(transaction).await
    }

    /// Creates a lease and returns its id. etcd raises `seconds` to its own minimum.
    pub async fn grant(&self, seconds: u32) -> Result<i64, Error> {
        self.boxed_grant(seconds).await
    }

    /// Renews a lease. Returns `false` if it has expired.
    pub async fn renew(&self, id: i64) -> Result<bool, Error> {
        self.boxed_renew(id).await
    }

    /// Watches a range from now on.
    pub async fn watch(&self, keys: Range<String>) -> Result<Watch, Error> {
        self.boxed_watch(keys).await
    }
}

/// The compiler generates the code of an `async fn` in the crate that awaits it. Boxes keep gRPC in this crate, which is not optimized.
impl Client {
    fn boxed_connect<'a>(config: &'a Config, address: &'a str) -> BoxFuture<'a, Result<Client, Error>> {
        Box::pin(async move {
            let connected = tokio::time::timeout(TIMEOUT, endpoint(config, address)?.connect()).await;
            let channel = connected.map_err(|_| Error("connecting timed out".to_owned()))??;
            let mut client = Client { channel, metadata: MetadataMap::new() };
            // A member that has lost its quorum then fails requests and watches instead of leaving them waiting.
            client.metadata.insert("hasleader", MetadataValue::from_static("true"));
            if let Some((name, password)) = config.login.clone() {
                match client
                    .open("Auth/Authenticate", AuthenticateRequest { name, password }, None, LOGIN_TIMEOUT)
                    .await
                {
                    Ok((AuthenticateResponse { token }, _)) => {
                        let token = token.parse().map_err(|_| Error("the token is malformed".to_owned()))?;
                        client.metadata.insert("token", token);
                    }
                    // Authentication is off. Accepting that lets an operator roll credentials out before turning it on.
                    Err(status) if status.code() == Code::FailedPrecondition => {}
                    Err(status) => return Err(status.into()),
                }
            }
            Ok(client)
        })
    }

    fn boxed_range(&self, keys: Range<String>, limit: u32) -> BoxFuture<'_, Result<Vec<KeyValue>, Error>> {
        Box::pin(async move {
            let RangeResponse { kvs } = self.call("KV/Range", key_range(keys, limit)).await?;
            Ok(kvs)
        })
    }

    fn boxed_commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<Option<i64>, Error>> {
        Box::pin(async move {
            let TxnResponse { header, succeeded } = self.call("KV/Txn", transaction.0).await?;
            Ok(succeeded.then(|| header.unwrap_or_default().revision))
        })
    }

    fn boxed_grant(&self, seconds: u32) -> BoxFuture<'_, Result<i64, Error>> {
        Box::pin(async move {
            let LeaseResponse { id, .. } =
                self.call("Lease/LeaseGrant", LeaseGrantRequest { ttl: seconds.into() }).await?;
            Ok(id)
        })
    }

    fn boxed_renew(&self, id: i64) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(async move {
            let (requests, closed) = oneshot::channel();
            let (LeaseResponse { ttl, .. }, mut responses) = self
                .open("Lease/LeaseKeepAlive", LeaseKeepAliveRequest { id }, Some(closed), TIMEOUT)
                .await?;
            drop::<KeepOpen>(requests);
            // etcd ends the call with success, its proxy with an error. Waiting for either avoids a reset.
            tokio::time::timeout(TIMEOUT, responses.trailers()).await.map_err(|_| timed_out())?.ok();
            Ok(ttl > 0)
        })
    }

    fn boxed_watch(&self, keys: Range<String>) -> BoxFuture<'_, Result<Watch, Error>> {
        Box::pin(async move {
            let request = WatchRequest { create: Some(key_range(keys, 0)) };
            let (_requests, closed) = oneshot::channel();
            let (created, responses): (WatchResponse, _) =
                self.open("Watch/Watch", request, Some(closed), TIMEOUT).await?;
            if created.canceled {
                Err(Error(created.cancel_reason))
            } else {
                Ok(Watch { responses, _requests })
            }
        })
    }

    async fn call<R: Message + Default + 'static>(
        &self,
        method: &str,
        message: impl Message + 'static,
    ) -> Result<R, Status> {
        let (response, mut stream) = self.open(method, message, None, TIMEOUT).await?;
        // Dropping the stream before its trailers would reset it.
        tokio::time::timeout(TIMEOUT, stream.trailers()).await.map_err(|_| timed_out())??;
        Ok(response)
    }

    /// Sends one message, and returns the first response and the stream of the others. The request stream ends
    /// after the message, or when the sender of `closed` is dropped.
    async fn open<R: Message + Default + 'static>(
        &self,
        method: &str,
        message: impl Message + 'static,
        closed: Option<oneshot::Receiver<()>>,
        timeout: Duration,
    ) -> Result<(R, Streaming<R>), Status> {
        let path = format!("/etcdserverpb.{method}").parse().expect("method names are valid paths");
        let end = stream::iter(closed).filter_map(|closed| async { closed.await.ok().and(None) });
        let mut request = Request::new(stream::iter([message]).chain(end));
        *request.metadata_mut() = self.metadata.clone();
        let exchange = async {
            let mut grpc = Grpc::new(self.channel.clone());
            grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
            let mut stream = grpc.streaming(request, path, ProstCodec::default()).await?.into_inner();
            let first = stream.message().await?.ok_or_else(|| Status::internal("the response is empty"))?;
            Ok((first, stream))
        };
        tokio::time::timeout(timeout, exchange).await.map_err(|_| timed_out())?
    }
}

fn timed_out() -> Status {
    Status::deadline_exceeded("the request timed out")
}

fn endpoint(config: &Config, address: &str) -> Result<Endpoint, Error> {
    if config.lacks_ca() {
        return Err(Error("TLS needs the certificate of an authority".to_owned()));
    }
    let Some(ca) = &config.ca else { return Ok(Endpoint::from_shared(format!("http://{address}"))?) };
    let read = |path: &Path| {
        std::fs::read(path).map_err(|error| Error(format!("cannot read {}: {error}", path.display())))
    };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let mut tls = ClientTlsConfig::new().domain_name(host).ca_certificate(Certificate::from_pem(read(ca)?));
    if let Some((cert, key)) = &config.identity {
        tls = tls.identity(Identity::from_pem(read(cert)?, read(key)?));
    }
    Ok(Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?)
}
