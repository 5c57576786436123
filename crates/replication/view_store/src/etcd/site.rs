//! An etcd as the store of a site. A record has the key `PREFIX/KIND/NAME`, beside the views' keys `PREFIX/UUID`.

use std::time::Duration;

use etcd_client::{Compare, CompareOp, GetOptions, Txn, TxnOp};
use uuid::Uuid;

use super::{Endpoints, EtcdError, EtcdTls, EtcdViews};
use crate::ViewStoreError;
use crate::site::{AllViews, RecordKind, SiteRecord, SiteStore};

/// The store of a site in etcd.
pub struct EtcdSite {
    /// The way to etcd. Its own key is that of no volume, and names the site in errors.
    etcd: EtcdViews,
    /// What all keys of the site begin with, including the last slash.
    prefix: String,
}

impl EtcdSite {
    /// The site whose views have keys under `prefix`.
    pub fn new(endpoints: Endpoints, tls: EtcdTls, prefix: &str) -> EtcdSite {
        let mut etcd = EtcdViews::new(endpoints, tls, prefix, Uuid::nil(), Duration::ZERO);
        let prefix = format!("{}/", prefix.trim_end_matches('/'));
        etcd.key.clone_from(&prefix);
        EtcdSite { etcd, prefix }
    }

    fn key(&self, kind: RecordKind, name: &str) -> String {
        format!("{}{}/{name}", self.prefix, kind.folder())
    }

    /// Reads all keys that begin with `prefix`, which ends with a slash. The names are what follows the prefix.
    fn read_all(&mut self, prefix: &str) -> Result<Vec<SiteRecord>, ViewStoreError> {
        // In ASCII, `0` follows the slash.
        let end = format!("{}0", prefix.trim_end_matches('/'));
        self.etcd.run(async |etcd| {
            let (mut client, _) = etcd.reach().await?;
            let mut records = Vec::new();
            let mut from = prefix.as_bytes().to_vec();
            loop {
                let options = GetOptions::new().with_range(end.as_str()).with_limit(PAGE_KEYS);
                let page = client.get(from.clone(), Some(options)).await.map_err(|error| etcd.failed(error))?;
                for pair in page.kvs() {
                    let name = String::from_utf8_lossy(&pair.key()[prefix.len()..]).into_owned();
                    records.push(SiteRecord { name, content: pair.value().to_vec() });
                    from = [pair.key(), b"\0"].concat();
                }
                if !page.more() {
                    return Ok(records);
                }
            }
        })
    }
}

impl SiteStore for EtcdSite {
    fn views(&mut self) -> Result<AllViews, ViewStoreError> {
        let prefix = self.prefix.clone();
        let mut all = AllViews::default();
        for SiteRecord { name, content } in self.read_all(&prefix)? {
            if let Ok(volume) = Uuid::try_parse(&name) {
                all.add(volume, &content, format!("key {prefix}{name} of etcd"));
            }
        }
        Ok(all)
    }

    fn list(&mut self, kind: RecordKind) -> Result<Vec<SiteRecord>, ViewStoreError> {
        let prefix = self.key(kind, "");
        self.read_all(&prefix)
    }

    fn get(&mut self, kind: RecordKind, name: &str) -> Result<Option<Vec<u8>>, ViewStoreError> {
        let key = self.key(kind, name);
        self.etcd.run(async |etcd| {
            let (mut client, _) = etcd.reach().await?;
            let answer = client.get(key, None).await.map_err(|error| etcd.failed(error))?;
            Ok(answer.kvs().first().map(|pair| pair.value().to_vec()))
        })
    }

    fn put(&mut self, kind: RecordKind, name: &str, content: &[u8]) -> Result<(), ViewStoreError> {
        let key = self.key(kind, name);
        self.etcd.run(async |etcd| {
            let (mut client, _) = etcd.reach().await?;
            client.put(key, content, None).await.map_err(|error| unknown(etcd, error))?;
            Ok(())
        })
    }

    fn replace(
        &mut self,
        kind: RecordKind,
        name: &str,
        before: Option<&[u8]>,
        content: &[u8],
    ) -> Result<bool, ViewStoreError> {
        let key = self.key(kind, name);
        let condition = match before {
            Some(before) => Compare::value(key.as_str(), CompareOp::Equal, before),
            None => Compare::version(key.as_str(), CompareOp::Equal, 0),
        };
        let change = Txn::new().when([condition]).and_then([TxnOp::put(key, content, None)]);
        self.etcd.run(async |etcd| {
            let (mut client, _) = etcd.reach().await?;
            Ok(client.txn(change).await.map_err(|error| unknown(etcd, error))?.succeeded())
        })
    }

    fn remove(&mut self, kind: RecordKind, name: &str) -> Result<(), ViewStoreError> {
        let key = self.key(kind, name);
        self.etcd.run(async |etcd| {
            let (mut client, _) = etcd.reach().await?;
            client.delete(key, None).await.map_err(|error| unknown(etcd, error))?;
            Ok(())
        })
    }
}

/// The error for a change that etcd may have carried out.
fn unknown(etcd: &EtcdViews, error: etcd_client::Error) -> ViewStoreError {
    ViewStoreError::Unknown { place: etcd.place(), source: EtcdError::from(error).0 }
}

/// How many keys one request reads. So many of the longest views fit into the 4 MiB of a gRPC message.
pub(super) const PAGE_KEYS: i64 = 60;
