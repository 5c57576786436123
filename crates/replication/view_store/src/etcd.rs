//! Views in etcd, for nodes that share an etcd and have no Kubernetes. Each view has its own key, whose value is a
//! [`record`]. Each hold of a clone has a key that begins with the view's key.
//!
//! A change is a transaction with a condition: the key still has the modification revision that was read. Reads are
//! linearizable, so an etcd member that has lost the others does not answer them.
//!
//! If a transaction fails without a clear refusal by the server, its result is unknown. If it is carried out late, it
//! does no harm, because its condition is still checked.
//!
//! A key that was deleted and created again, or restored from a backup, may be older than the views that the copies
//! know. So this process remembers the key's creation revision and the highest view number, and refuses to go back.
//!
//! There is no open connection between two changes.

mod compare;
mod database;
mod gauges;
mod members;
mod site;

use std::error::Error;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, GetOptions, Identity, TlsOptions, Txn, TxnOp,
};
use http::Uri;
use tokio::task::JoinSet;
use uuid::Uuid;

use super::membership::Membership;
use super::record;
use super::site::SiteStore;
use super::{RecordDamage, Swap, ViewStore, ViewStoreError, block_on, check_next, check_storable};
use disk_format::holds::Hold;
use model::{NodeName, View, ViewNumber};
use process::backoff::Backoff;

/// The URLs of the members of an etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints(Vec<String>);

/// The certificates for connections to etcd, as PEM files. They are read for each connection.
#[derive(Clone, Debug, Default)]
pub struct EtcdTls {
    /// The authorities of etcd's certificate. `None` for those that the machine trusts.
    pub authorities: Option<PathBuf>,
    /// The certificate chain and key of this process, if etcd requires them.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// The view of one volume in etcd.
#[derive(Clone, Debug)]
pub struct EtcdViews {
    endpoints: Endpoints,
    tls: EtcdTls,
    key: String,
    volume: Uuid,
    timeout: Duration,

    seen: Option<Seen>,
    backoff: Backoff,
}

/// What this process has read last. Nothing older is accepted.
#[derive(Clone, Copy, Debug)]
struct Seen {
    /// The revision in which the key was created.
    created: i64,
    number: ViewNumber,
}

/// The value of a key, and the revision in which it was last modified.
struct EtcdValue {
    view: View,
    revision: i64,
}

/// The first answer of an endpoint.
struct Reached {
    client: Client,
    stored: Option<EtcdValue>,
    seen: Option<Seen>,
}

/// The index of the endpoint that has answered last. Every store of this process asks that endpoint first.
static LAST_REACHED: AtomicUsize = AtomicUsize::new(0);

impl FromStr for Endpoints {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let endpoints: Vec<String> = text.split(',').map(str::to_owned).collect();
        for endpoint in &endpoints {
            let uri: Uri =
                endpoint.parse().map_err(|error| format!("{endpoint:?} is not an address of etcd: {error}"))?;
            let host = uri.host().unwrap_or_default();
            let is_local = matches!(host, "localhost" | "[::1]") || host.starts_with("127.");
            match (uri.scheme_str(), uri.path()) {
                (_, path) if !matches!(path, "" | "/") => return Err(format!("{endpoint:?} must not have a path")),
                (Some("https"), _) => {}
                (Some("http"), _) if is_local => {}
                (Some("http"), _) => {
                    return Err(format!(
                        "{endpoint:?} is another host: use https, as an attacker on the network could stop the \
                         volume or make it lose data"
                    ));
                }
                _ => return Err(format!("{endpoint:?} is not an address of etcd: write https://HOST:PORT")),
            }
        }
        Ok(Endpoints(endpoints))
    }
}

impl Endpoints {
    /// Whether no member has a name that has to be resolved.
    pub fn have_ip_addresses(&self) -> bool {
        let is_by_ip = |place: &str| place.parse::<std::net::SocketAddr>().is_ok();
        self.0.iter().all(|url| url.split_once("://").is_some_and(|(_, place)| is_by_ip(place)))
    }

    /// The store of the view of `volume` in this etcd. See [`EtcdViews::new`].
    pub fn views(&self, tls: EtcdTls, prefix: &str, volume: Uuid, timeout: Duration) -> Box<dyn ViewStore> {
        Box::new(EtcdViews::new(self.clone(), tls, prefix, volume, timeout))
    }

    /// The store of the site whose views are under `prefix` in this etcd.
    pub fn site(&self, tls: EtcdTls, prefix: &str) -> Box<dyn SiteStore> {
        Box::new(site::EtcdSite::new(self.clone(), tls, prefix))
    }

    /// The members of this etcd. `prefix` is that of the site's views.
    pub fn membership(&self, tls: EtcdTls, prefix: &str) -> Box<dyn Membership> {
        Box::new(members::EtcdMembers::new(self.clone(), tls, prefix))
    }

    fn use_tls(&self) -> bool {
        self.0.iter().any(|endpoint| endpoint.starts_with("https:"))
    }
}

impl EtcdViews {
    /// The view of `volume` under the key `PREFIX/UUID`. A load waits at most `timeout` for an etcd that does not
    /// answer.
    pub fn new(endpoints: Endpoints, tls: EtcdTls, prefix: &str, volume: Uuid, timeout: Duration) -> EtcdViews {
        let key = format!("{}/{}", prefix.trim_end_matches('/'), volume.hyphenated());
        EtcdViews { endpoints, tls, key, volume, timeout, seen: None, backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX) }
    }

    /// Returns a client of the first endpoint that answers, and the value of the key. The next endpoint is asked as soon as
    /// one fails or hesitates, so that a dead host costs only a moment. (The library's own load balancing prefers an
    /// endpoint that refuses connections, because it fails fastest.)
    async fn reach(&mut self) -> Result<(Client, Option<EtcdValue>), ViewStoreError> {
        let count = self.endpoints.0.len();
        let first = LAST_REACHED.load(Ordering::Relaxed);
        let mut unasked = (first..first + count).map(|index| index % count);
        let mut attempts = JoinSet::new();
        let mut reasons = Vec::new();
        loop {
            if let Some(index) = unasked.next() {
                attempts.spawn(self.clone().ask(index));
            }
            let Ok(ended) = tokio::time::timeout(HEAD_START, attempts.join_next()).await else { continue };
            let Some(ended) = ended else { break };
            match ended.map_err(|panic| self.unavailable(EtcdError(panic.into())))? {
                Ok(Reached { client, stored, seen }) => {
                    self.seen = seen;
                    return Ok((client, stored));
                }
                Err(ViewStoreError::Unavailable { source, .. }) => reasons.push(source.to_string()),
                Err(error) => return Err(error),
            }
        }
        reasons.dedup();
        Err(ViewStoreError::Unavailable { place: self.place(), source: reasons.join("; ").into() })
    }

    /// Reads the key from one endpoint.
    async fn ask(mut self, index: usize) -> Result<Reached, ViewStoreError> {
        let mut client = self.connect(index).await.map_err(|failure| self.unavailable(failure))?;
        let answer = tokio::time::timeout(FIRST_ANSWER_TIME, self.get(&mut client)).await;
        let stored = answer.map_err(|_| self.unavailable(EtcdError("no member answers in time".into())))??;
        LAST_REACHED.store(index, Ordering::Relaxed);
        Ok(Reached { client, stored, seen: self.seen })
    }

    async fn connect(&self, index: usize) -> Result<Client, EtcdError> {
        self.connect_to(&self.endpoints.0[index], true).await
    }

    /// With `needs_leader`, a member that has lost the others refuses requests at once.
    async fn connect_to(&self, url: &str, needs_leader: bool) -> Result<Client, EtcdError> {
        let mut options = ConnectOptions::new()
            .with_connect_timeout(CONNECT_TIME)
            .with_timeout(REQUEST_TIME)
            .with_require_leader(needs_leader);
        if self.endpoints.use_tls() {
            options = options.with_tls(self.tls()?);
        }
        Ok(Client::connect([url], Some(options)).await?)
    }

    fn tls(&self) -> Result<TlsOptions, EtcdError> {
        let read = |path: &PathBuf| {
            let unread = |error| EtcdError(format!("cannot read {}: {error}", path.display()).into());
            process::small_file::read_pem(path).map_err(unread)
        };
        let mut tls = TlsOptions::new();
        tls = match &self.tls.authorities {
            Some(path) => tls.ca_certificate(Certificate::from_pem(read(path)?)),
            None => tls.with_native_roots(),
        };
        if let Some((certificate, key)) = &self.tls.identity {
            tls = tls.identity(Identity::from_pem(read(certificate)?, read(key)?));
        }
        Ok(tls)
    }

    async fn get(&mut self, client: &mut Client) -> Result<Option<EtcdValue>, ViewStoreError> {
        let answer = client.get(self.key.as_str(), None).await.map_err(|error| self.failed(error))?;
        let Some(pair) = answer.kvs().first() else { return Ok(None) };
        let view = record::parse(pair.value(), self.volume).map_err(|reason| self.damaged(reason))?;
        if let Some(seen) = self.seen {
            if seen.created != pair.create_revision() {
                return Err(self.damaged(RecordDamage::OtherObject));
            }
            if view.number < seen.number {
                return Err(self.damaged(RecordDamage::WentBack { seen: seen.number, found: view.number }));
            }
        }
        self.seen = Some(Seen { created: pair.create_revision(), number: view.number });
        Ok(Some(EtcdValue { view, revision: pair.mod_revision() }))
    }

    /// Stores `next` if the key was last modified in `revision`, or does not exist for revision 0. Returns whether it
    /// did.
    async fn put(&mut self, client: &mut Client, revision: i64, next: &View) -> Result<bool, ViewStoreError> {
        let condition = Compare::mod_revision(self.key.as_str(), CompareOp::Equal, revision);
        let put = TxnOp::put(self.key.as_str(), record::render(next), None);
        match client.txn(Txn::new().when([condition]).and_then([put])).await {
            Ok(answer) if answer.succeeded() => {
                let created = match self.seen {
                    Some(seen) if revision != 0 => seen.created,
                    // This transaction has created the key.
                    _ => answer.header().map_or(0, |header| header.revision()),
                };
                self.seen = Some(Seen { created, number: next.number });
                Ok(true)
            }
            Ok(_) => Ok(false),
            Err(error) if is_refusal(&error) => Err(self.failed(error)),
            Err(error) => Err(ViewStoreError::Unknown { place: self.place(), source: EtcdError::from(error).0 }),
        }
    }

    /// Replaces the view numbered `current` by `next`. Without `current`, stores the first view.
    async fn change(&mut self, current: Option<ViewNumber>, next: &View) -> Result<Swap, ViewStoreError> {
        let (mut client, mut found) = self.reach().await?;
        for _ in 0..TRIES_MAX {
            let revision = match (found, current) {
                (Some(stored), Some(current)) if stored.view.number == current => stored.revision,
                (Some(stored), _) => return Ok(Swap::Conflict(stored.view)),
                (None, Some(_)) => return Err(ViewStoreError::NotFound { place: self.place() }),
                (None, None) => 0,
            };
            if self.put(&mut client, revision, next).await? {
                return Ok(Swap::Stored);
            }
            found = self.get(&mut client).await?;
        }
        Err(self.unavailable(EtcdError("other processes keep changing it".into())))
    }

    /// Runs a conversation on this thread, and notes for the next one whether etcd could be used.
    fn run<T>(
        &mut self,
        conversation: impl AsyncFnOnce(&mut EtcdViews) -> Result<T, ViewStoreError>,
    ) -> Result<T, ViewStoreError> {
        let result =
            block_on(conversation(self)).unwrap_or_else(|error| Err(self.unavailable(EtcdError(error.into()))));
        match &result {
            Ok(_) => self.backoff.succeeded(),
            Err(ViewStoreError::Unavailable { .. } | ViewStoreError::Unknown { .. }) => {
                self.backoff.failed(Duration::ZERO);
            }
            Err(_) => {}
        }
        result
    }

    /// What the keys of all views begin with.
    fn prefix(&self) -> &str {
        self.key.rsplit_once('/').map_or("", |(prefix, _)| prefix)
    }

    /// Of the hold of a clone. Without one, what all have in common.
    fn hold_key(&self, clone: Option<Uuid>) -> String {
        format!("{}.holds/{}", self.key, clone.map_or(String::new(), |clone| clone.to_string()))
    }

    fn failed(&self, error: etcd_client::Error) -> ViewStoreError {
        self.unavailable(error.into())
    }

    fn unavailable(&self, failure: EtcdError) -> ViewStoreError {
        // An etcd that requires a certificate may close the connection without an error.
        let source = match &self.tls.identity {
            None if self.endpoints.use_tls() => {
                format!("{} (sealblk has no client certificate: see --etcd-cert)", failure.0).into()
            }
            _ => failure.0,
        };
        ViewStoreError::Unavailable { place: self.place(), source }
    }

    fn damaged(&self, reason: RecordDamage) -> ViewStoreError {
        ViewStoreError::of_record(self.place(), reason)
    }

    fn place(&self) -> String {
        format!("key {} of etcd at {}", self.key, self.endpoints.0.join(", "))
    }
}

impl ViewStore for EtcdViews {
    fn create(&mut self, first: &View) -> Result<(), ViewStoreError> {
        check_storable(self.volume, first)?;
        match self.run(async |views| views.change(None, first).await)? {
            Swap::Stored => Ok(()),
            Swap::Conflict(_) => Err(ViewStoreError::Exists { place: self.place() }),
        }
    }

    fn read(&mut self) -> Result<View, ViewStoreError> {
        let until = Instant::now() + self.timeout;
        loop {
            match self.run(async |views| views.reach().await.map(|(_, stored)| stored)) {
                Ok(Some(stored)) => return Ok(stored.view),
                Ok(None) => return Err(ViewStoreError::NotFound { place: self.place() }),
                Err(ViewStoreError::Unavailable { .. }) if Instant::now() < until => self.backoff.wait(),
                Err(error) => return Err(error),
            }
        }
    }

    fn swap(&mut self, current: ViewNumber, next: &View) -> Result<Swap, ViewStoreError> {
        check_next(self.volume, current, next)?;
        self.backoff.wait();
        self.run(async |views| views.change(Some(current), next).await)
    }

    fn relative(&self, volume: Uuid, _: Option<&str>) -> Result<Box<dyn ViewStore>, ViewStoreError> {
        Ok(Box::new(EtcdViews::new(self.endpoints.clone(), self.tls.clone(), self.prefix(), volume, self.timeout)))
    }

    fn is_gone(&mut self, node: &NodeName) -> bool {
        crate::site::is_removed(&mut *self.endpoints.site(self.tls.clone(), self.prefix()), node)
    }

    fn site(&self) -> Option<Box<dyn crate::site::SiteStore>> {
        Some(self.endpoints.site(self.tls.clone(), self.prefix()))
    }

    fn discard(&mut self) -> Result<(), ViewStoreError> {
        // The record may be damaged, so the way to etcd is that of a key without a value.
        let mut other = EtcdViews { key: format!("{}.none", self.key), seen: None, ..self.clone() };
        other.run(async |other| {
            let answer = other.reach().await?.0.delete(self.key.clone(), None).await;
            answer.map(drop).map_err(|error| self.failed(error))
        })
    }

    fn add_signature(&mut self, signed: &View) -> Result<(), ViewStoreError> {
        self.run(async |views| views.change(Some(signed.number), signed).await).map(drop)
    }

    fn holds(&mut self) -> Result<Vec<Hold>, ViewStoreError> {
        self.run(async |views| {
            let answer = views.reach().await?.0.get(views.hold_key(None), Some(GetOptions::new().with_prefix())).await;
            let answer = answer.map_err(|error| views.failed(error))?;
            let holds = answer.kvs().iter().map(|pair| Hold::parse(pair.value()));
            holds.collect::<Result<_, _>>().map_err(|error| views.unavailable(EtcdError(error.into())))
        })
    }

    fn add_hold(&mut self, hold: &Hold) -> Result<(), ViewStoreError> {
        self.run(async |views| {
            let answer = views.reach().await?.0.put(views.hold_key(Some(hold.clone)), hold.render(), None).await;
            answer.map(drop).map_err(|error| views.failed(error))
        })
    }

    fn remove_hold(&mut self, clone: Uuid) -> Result<bool, ViewStoreError> {
        self.run(async |views| {
            let answer = views.reach().await?.0.delete(views.hold_key(Some(clone)), None).await;
            answer.map(|_| true).map_err(|error| views.failed(error))
        })
    }
}

/// The reason why a request to etcd has failed.
struct EtcdError(Box<dyn Error + Send + Sync>);

impl From<etcd_client::Error> for EtcdError {
    /// Makes a short message. That of a gRPC status has its code, its metadata and often nothing else.
    fn from(error: etcd_client::Error) -> EtcdError {
        let mut text = match &error {
            etcd_client::Error::GRpcStatus(status) if !status.message().is_empty() => status.message().to_owned(),
            error => error.to_string(),
        };
        let mut source = match &error {
            etcd_client::Error::GRpcStatus(status) => status.source(),
            etcd_client::Error::TransportError(error) => error.source(),
            _ => None,
        };
        while let Some(reason) = source {
            let reason_text = reason.to_string();
            if !text.contains(&reason_text) {
                text = format!("{text}: {reason_text}");
            }
            source = reason.source();
        }
        EtcdError(text.into())
    }
}

/// Whether etcd has certainly not carried out the request. `ResourceExhausted` is no such answer: etcd may give it for
/// a change that it has just made.
fn is_refusal(error: &etcd_client::Error) -> bool {
    use tonic::Code;
    matches!(error, etcd_client::Error::GRpcStatus(status) if matches!(
        status.code(),
        Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument | Code::FailedPrecondition
            | Code::Unimplemented
    ))
}

/// How long an endpoint may take before the next one is asked as well, as in RFC 8305.
const HEAD_START: Duration = Duration::from_millis(250);
const CONNECT_TIME: Duration = Duration::from_secs(3);
/// etcd needs less to answer that it has no quorum.
const REQUEST_TIME: Duration = Duration::from_secs(8);
/// The limit of a connection's first request. The two limits above leave out the TLS handshake, which a member that has
/// started without a majority never answers.
const FIRST_ANSWER_TIME: Duration = CONNECT_TIME.saturating_add(REQUEST_TIME);
/// How often a change is repeated if the key has changed and the view has not.
const TRIES_MAX: u32 = 5;
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_means_that_nothing_has_changed() {
        use tonic::{Code, Status};
        let refused = |code| is_refusal(&etcd_client::Error::GRpcStatus(Status::new(code, "")));
        assert!([Code::PermissionDenied, Code::Unauthenticated, Code::InvalidArgument].into_iter().all(refused));
        let unknown =
            [Code::ResourceExhausted, Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled, Code::Unknown];
        assert!(!unknown.into_iter().any(refused), "etcd may have applied the change");
    }

    #[test]
    fn other_machines_are_reached_by_https_only() {
        for text in
            ["https://etcd-0.example:2379", "http://127.0.0.1:2379", "https://[::1]:2379,https://10.0.0.1:2379/"]
        {
            assert!(text.parse::<Endpoints>().is_ok(), "{text}");
        }
        for text in ["", "etcd:2379", "http://10.0.0.1:2379", "https://a:2379,", "https://a:2379/views", "ftp://a:1"] {
            assert!(text.parse::<Endpoints>().is_err(), "{text}");
        }
    }
}
