//! The *messenger*: a certificate with which a recovered site tells its returning hosts that they are given up.
//!
//! A recovery from a drive makes a new authority, which those hosts do not trust. So each authority leaves a certificate in
//! etcd, with its private key under the wrapping key. Only the saved file makes that certificate usable.
//!
//! Invariant: a messenger is no node. etcd refuses its certificate, and its name has the id of the wrapping key, so that the
//! hosts stop believing it after a rotation, unless it brings a [proof](recovery_proof) of their present key.

use std::collections::BTreeSet;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};

use crate::earlier_hosts::EarlierHost;
use crate::error::of_file;
use crate::files::{self, PUBLIC};
use crate::memory::Memory;
use crate::news::News;
use crate::record::HostRecord;
use crate::recovery_proof::{self, Proofs};
use crate::roster::Roster;
use crate::secrets::{self, DAY, NodeCertificate, certificate_paths};
use crate::site_key::SiteKeyIds;
use crate::wrapped_pem::WrappedPem;
use crate::{SiteError, SiteFiles, places, rotate, theft, trust};
use host_disks::{Host, wrapping};
use keys::ring::{KeyId, KeyRing};
use manager::orders::site::{AskedHost, Inquiry};
use process::durable::remove_durably;
use tls::authority::Authority;
use tls::certificate::Certificate;
use tls::{Configs, PeerNames};
use view_store::site::{RecordKind, SiteStore};

/// The record of the messenger of one authority.
#[derive(Serialize, Deserialize)]
struct Messenger {
    /// The certificate of the authority, in PEM.
    authority: String,
    #[serde(flatten)]
    own: WrappedPem,
}

/// What a messenger says.
#[derive(Serialize, Deserialize)]
struct Message {
    news: News,
    /// The certificate of the site's present authority, in PEM.
    authority: String,
    proofs: Proofs,
}

/// A message as `sealblk upkeep` leaves it for the service of its host.
#[derive(Serialize, Deserialize)]
struct Received {
    /// The wrapping key in the messenger's name.
    from: KeyId,
    message: Message,
}

/// A message, and the hosts that believe its messenger.
struct Letter {
    hosts: Vec<AskedHost>,
    message: serde_json::Value,
    configs: Configs,
}

/// Sends the messages of one host, on a thread of its own, as most of the old hosts never answer.
#[derive(Default)]
pub(crate) struct Sender {
    sending: Option<JoinHandle<()>>,
}

/// Keeps the messengers of all authorities under the present wrapping key, and makes that of this host's authority.
pub(crate) fn keep(host: &Host, roster: &Roster, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    let files = SiteFiles::new(&host.root);
    let Some(ring) = wrapping::ring(host)? else { return Ok(()) };
    // A user may have found a file only after the recovery.
    let ring = ring.with_loaded()?;
    recovery_proof::keep(&ring, roster, store)?;
    let memory = Memory::read(&files)?;
    if !rotate::is_on_all_hosts(roster, ring.id()) || theft::has_stolen_key(host)? || memory.handover.is_some() {
        return Ok(());
    }
    let mut messengers = Messenger::all(roster);
    if secrets::has_authority(&files)? {
        let authority = secrets::read_authority(&files)?;
        let signer = secrets::certificate_of(&authority);
        let present = messengers.extract_if(.., |one| one.authority_id().as_ref() == Some(&signer.key_id)).next();
        if !present.is_some_and(|present| present.is_good(&ring, &signer)) {
            Messenger::create(&authority, &ring)?.store(store)?;
        }
    }
    for messenger in messengers.into_iter().filter(|one| one.own.is_outdated(&ring)) {
        if let Some(own) = messenger.own.rewrapped(&ring) {
            Messenger { own, ..messenger }.store(store)?;
        }
    }
    Ok(())
}

/// Whether only an earlier key opens some messenger.
pub(crate) fn has_outdated(roster: &Roster, ring: &KeyRing) -> bool {
    Messenger::all(roster).iter().any(|one| one.own.is_outdated(ring))
}

impl Sender {
    /// Tells the earlier hosts, unless the attempt before has not ended. Those that trust this host may ask only other nodes for news.
    pub fn send(&mut self, host: &Host, roster: &Roster, news: &News) -> Result<(), SiteError> {
        if news.generation.is_first() || self.sending.as_ref().is_some_and(|sending| !sending.is_finished()) {
            return Ok(());
        }
        let files = SiteFiles::new(&host.root);
        let trusted = trust::trusted(&files)?;
        let [authority] = &trusted[..] else { return Ok(()) };
        let mut letters = Vec::new();
        for messenger in Messenger::all(roster) {
            let addressees = messenger.addressees(roster, news);
            if !addressees.is_empty()
                && let Some(ring) = wrapping::ring(host)?
                && let Some(configs) = messenger.configs(&files, &ring)?
            {
                let mut news = news.clone();
                // The site may have another host for such a node.
                news.removed.extend(addressees.iter().map(|one| one.node.clone()));
                let message =
                    serde_json::json!(Message { news, authority: authority.pem.clone(), proofs: Proofs::of(roster) });
                let mut hosts = Vec::new();
                for addressee in &addressees {
                    hosts.extend(addressee.to_ask()?);
                }
                letters.push(Letter { hosts, message, configs });
            }
        }
        if letters.is_empty() {
            return Ok(());
        }
        let send = move || {
            for Letter { hosts, message, configs } in letters {
                AskedHost::ask_all(hosts, Inquiry::Recovered(message), &configs, Instant::now() + ANSWER_TIME);
            }
        };
        let started = thread::Builder::new().name("messenger".to_owned()).spawn(send);
        self.sending = Some(started.map_err(of_file(&files.messenger()))?);
        Ok(())
    }
}

/// Leaves the message of a messenger for this host's service. Those of nodes are dropped.
pub fn receive(files: &SiteFiles, sender: &PeerNames, message: serde_json::Value) -> serde_json::Value {
    let from = sender.iter().find_map(|name| name.strip_suffix(DOMAIN)?.parse().ok());
    if let (Some(from), Ok(message)) = (from, serde_json::from_value(message)) {
        let text = serde_json::to_string(&Received { from, message }).expect("a record of strings");
        if let Err(error) = files::write(&files.message(), &text, PUBLIC, None) {
            log::warn!("{error}");
        }
    }
    serde_json::Value::Null
}

/// Follows a message of a later generation. `roster` is the site as this host has last seen it. Returns whether that has changed
/// anything.
pub(crate) fn follow(host: &Host, record: &HostRecord, roster: &Roster) -> Result<bool, SiteError> {
    let files = SiteFiles::new(&host.root);
    let Some(text) = files::read(&files.message())? else { return Ok(false) };
    remove_durably(&files.message()).map_err(of_file(&files.message()))?;
    let Ok(Received { from, message }) = serde_json::from_str(&text) else { return Ok(false) };
    let is_known =
        SiteKeyIds::of(roster).all().any(|id| id == from) || message.proofs.prove(message.news.generation, roster);
    if !is_known || message.news.generation < record.generation || !message.news.removed.contains(&record.node.name) {
        return Ok(false);
    }
    if files::read(&files.told_authority())?.is_none_or(|told| *told != message.authority) {
        files::write(&files.told_authority(), &message.authority, PUBLIC, None)?;
    }
    // This host may have joined again since the message was sent.
    if message.news.generation == record.generation { Ok(false) } else { message.news.follow(host, record) }
}

/// Whether a messenger has named this authority as that of the recovered site.
pub(crate) fn has_named(files: &SiteFiles, authority: &Certificate) -> Result<bool, SiteError> {
    let told = files::read(&files.told_authority())?.and_then(|text| Certificate::parse(&text));
    Ok(told.is_some_and(|told| told.key_id == authority.key_id))
}

impl Messenger {
    fn all(roster: &Roster) -> Vec<Messenger> {
        let records = roster.dump.records(RecordKind::Site).filter(|(name, _)| name.starts_with(RECORD));
        records.filter_map(|(_, content)| serde_json::from_str(content).ok()).collect()
    }

    fn create(authority: &Authority, ring: &KeyRing) -> Result<Messenger, SiteError> {
        let issued = authority.issue(&[name_for(ring.id())], authority.life())?;
        let own = WrappedPem::new(&ring.present, issued.certificate, &issued.key);
        Ok(Messenger { authority: authority.certificate().to_owned(), own })
    }

    fn store(&self, store: &mut dyn SiteStore) -> Result<(), SiteError> {
        let (Some(own), Some(authority)) = (self.own.certificate(), self.authority_id()) else { return Ok(()) };
        store.put(RecordKind::Revoked, &own.serial, b"{}")?;
        let content = serde_json::to_vec(self).expect("a record of strings");
        Ok(store.put(RecordKind::Site, &format!("{RECORD}{authority}"), &content)?)
    }

    fn authority_id(&self) -> Option<String> {
        Certificate::parse(&self.authority).map(|authority| authority.key_id)
    }

    fn is_good(&self, ring: &KeyRing, signer: &Certificate) -> bool {
        let fits = |own: Certificate| own.has_name(&name_for(ring.id())) && own.life.end + DAY >= signer.life.end;
        self.own.certificate().is_some_and(fits) && self.own.open_with(&ring.present).is_some()
    }

    /// The hosts that have left the site, and that trust this messenger's authority.
    fn addressees(&self, roster: &Roster, news: &News) -> Vec<EarlierHost> {
        let taken: BTreeSet<&String> = roster.present().map(|node| &roster.nodes[node].address).collect();
        let is_addressee = |host: &EarlierHost| {
            let trusts_messenger = self.authority_id().is_some_and(|id| host.trusts.contains(&id));
            trusts_messenger && !taken.contains(&host.address)
        };
        let removed = news.removed.iter().filter(|node| !places::is_drive_given_up(roster, node));
        let removed = removed.filter_map(|node| EarlierHost::of_node(roster, node));
        removed.chain(EarlierHost::replaced(roster)).filter(is_addressee).collect()
    }

    /// `None` if the ring does not open the private key, or the certificate has ended.
    fn configs(&self, files: &SiteFiles, ring: &KeyRing) -> Result<Option<Configs>, SiteError> {
        let Some(key) = self.own.open(ring) else { return Ok(None) };
        let dir = files.messenger();
        files::remove_folder(&dir)?;
        let certificate =
            NodeCertificate { authority: self.authority.clone(), certificate: self.own.certificate.clone(), key };
        let configs =
            certificate.write(&dir, None).map(|()| Configs::load(&certificate_paths(&dir), SystemTime::now()));
        files::remove_folder(&dir)?;
        Ok(configs?.ok())
    }
}

fn name_for(key: KeyId) -> String {
    format!("{key}{DOMAIN}")
}

const RECORD: &str = "messenger-";
const DOMAIN: &str = ".messenger.sealblk.invalid";
const ANSWER_TIME: Duration = Duration::from_secs(3);
