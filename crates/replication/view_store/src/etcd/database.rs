//! Reads and fills all keys of a site in an etcd, and frees that etcd's space.

use etcd_client::{AlarmAction, AlarmOptions, AlarmType, Client, CompactionOptions, GetOptions, Txn, TxnOp};
use tokio::time::timeout;

use super::site::PAGE_KEYS;
use super::{EtcdViews, FIRST_ANSWER_TIME};
use crate::ViewStoreError;
use crate::dump::{Database, Dump};

/// The content of a site's etcd. The key of the way to etcd is the site's prefix, with its last slash.
pub struct EtcdDatabase(pub EtcdViews);

impl Database for EtcdDatabase {
    fn dump(&mut self, known: Option<&Dump>) -> Result<Option<Dump>, ViewStoreError> {
        self.0.run(async |etcd| {
            let (mut client, _) = etcd.reach().await?;
            let dump = begin(&mut client, &etcd.key).await.map_err(|error| etcd.failed(error))?;
            if known.is_some_and(|known| known.cluster == dump.cluster && known.revision == dump.revision) {
                return Ok(None);
            }
            fill(&mut client, &etcd.key, dump).await.map(Some).map_err(|error| etcd.failed(error))
        })
    }

    fn dumps_of_members(&mut self) -> Vec<Dump> {
        let read_all = async |etcd: &mut EtcdViews| {
            let urls = etcd.endpoints.0.iter();
            let readings: Vec<_> = urls.map(|url| tokio::spawn(of_member(etcd.clone(), url.clone()))).collect();
            let mut dumps = Vec::new();
            for reading in readings {
                dumps.extend(reading.await.ok().flatten());
            }
            Ok(dumps)
        };
        self.0.run(read_all).unwrap_or_default()
    }

    fn load(&mut self, dump: &Dump) -> Result<(), ViewStoreError> {
        self.0.run(async |etcd| {
            let (mut client, _) = etcd.reach().await?;
            let put = |(key, value): (&String, &String)| TxnOp::put(format!("{}{key}", etcd.key), value.as_str(), None);
            let puts: Vec<TxnOp> = dump.entries.iter().map(put).collect();
            for batch in puts.chunks(BATCH_KEYS) {
                client.txn(Txn::new().and_then(batch)).await.map_err(|error| etcd.failed(error))?;
            }
            Ok(())
        })
    }

    fn reclaim_space(&mut self) -> Result<(), ViewStoreError> {
        self.0.run(async |etcd| {
            let (mut client, _) = etcd.reach().await?;
            reclaim(etcd, &mut client).await.map_err(|error| etcd.failed(error))
        })
    }
}

async fn of_member(etcd: EtcdViews, url: String) -> Option<Dump> {
    let mut client = etcd.connect_to(&url, false).await.ok()?;
    let dump = timeout(FIRST_ANSWER_TIME, begin(&mut client, &etcd.key)).await.ok()?.ok()?;
    fill(&mut client, &etcd.key, dump).await.ok()
}

/// An empty dump of the revision that one member has reached.
async fn begin(client: &mut Client, prefix: &str) -> Result<Dump, etcd_client::Error> {
    let answer = client.get(prefix, Some(GetOptions::new().with_serializable())).await?;
    let of_header = |header: &etcd_client::ResponseHeader| Dump {
        cluster: header.cluster_id(),
        revision: header.revision(),
        ..Dump::default()
    };
    Ok(answer.header().map(of_header).unwrap_or_default())
}

/// Adds the keys as they were in the dump's revision.
async fn fill(client: &mut Client, prefix: &str, mut dump: Dump) -> Result<Dump, etcd_client::Error> {
    // In ASCII, `0` follows the slash.
    let end = format!("{}0", prefix.trim_end_matches('/'));
    let options = GetOptions::new().with_range(end).with_limit(PAGE_KEYS).with_revision(dump.revision);
    let mut from = prefix.as_bytes().to_vec();
    loop {
        let page = client.get(from.clone(), Some(options.clone().with_serializable())).await?;
        for pair in page.kvs() {
            let key = String::from_utf8_lossy(&pair.key()[prefix.len()..]).into_owned();
            dump.entries.insert(key, String::from_utf8_lossy(pair.value()).into_owned());
            from = [pair.key(), b"\0"].concat();
        }
        if !page.more() {
            return Ok(dump);
        }
    }
}

async fn reclaim(etcd: &EtcdViews, client: &mut Client) -> Result<(), etcd_client::Error> {
    let revision = begin(client, &etcd.key).await?.revision;
    // This fails if the history is gone already.
    if let Err(error) = client.compact(revision, Some(CompactionOptions::new().with_physical())).await {
        log::debug!("etcd is not compacted: {error}");
    }
    for url in &etcd.endpoints.0 {
        if let Ok(mut member) = etcd.connect_to(url, false).await
            && let Err(error) = member.defragment().await
        {
            log::debug!("the database at {url} is not shrunk: {error}");
        }
    }
    let raised = client.alarm(AlarmAction::Get, AlarmType::None, None).await?;
    for alarm in raised.alarms().iter().filter(|alarm| alarm.alarm() == AlarmType::Nospace) {
        let mut options = AlarmOptions::new();
        options.with_member(alarm.member_id());
        client.alarm(AlarmAction::Deactivate, AlarmType::Nospace, Some(options)).await?;
    }
    Ok(())
}

/// So many of the longest views fit into the 1.5 MiB that etcd takes in one request.
const BATCH_KEYS: usize = 20;
