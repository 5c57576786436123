//! The messages between a command and the host that serves its volume. Each message is one line of JSON.
//!
//! The host sends [`Reply::Ready`] once it has accepted the command's certificate. The command then sends one
//! [`Request`]. So the command knows whether an order that has failed can have been carried out.

use std::io::{self, BufRead, BufReader, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::orders::instant::Taken;
use crate::orders::{Order, Outcome, Refusal};
use admin::messages::ScrubLine;
use model::NodeName;
use tls::Established;

/// The message of a command.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum Request {
    Order(Letter),
    Group(GroupLetter),
    Inquiry(Inquiry),
}

/// A question about the host itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Inquiry {
    /// What the host has found about itself.
    Report,
    /// What the host knows of its site, for a host that cannot ask etcd.
    News,
    /// The host's new wrapping key, wrapped under the earlier ones.
    WrappingKey,
    /// The name of the VM that is connected to this volume on the host, an object while its service starts, or `null`.
    Machine(Uuid),
    /// As `Machine`, but only for a VM of libvirt that neither starts nor migrates. Release 0.9.0 refuses the question.
    ArrivedMachine(Uuid),
    /// The volumes that guests use on the host, and whether the host shuts down. Release 0.9.0 refuses the question.
    Guests,
    /// Whether a host name or an IP address leads the host to a node. Release 0.9.0 refuses the question.
    Reach { node: NodeName, address: String },
    /// No question: the site was recovered without the host. Release 0.9.0 refuses it.
    Recovered(serde_json::Value),
}

/// An order for one volume.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Letter {
    pub volume: Uuid,
    /// The signature of [`signed_message`] by the volume's writer key. `None` from a sender without the volume's key.
    pub proof: Option<Vec<u8>>,
    pub order: Order,
}

/// The orders for snapshots that are to be taken at one instant. Release 0.9.0 refuses them.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct GroupLetter {
    pub group: Vec<Letter>,
}

/// A message of the serving host.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Reply {
    Ready,
    /// The progress or a finding of a scrub. More messages follow.
    Scrub(ScrubLine),
    Done(Outcome),
    /// One answer for each order of a [`GroupLetter`].
    Taken(Vec<Taken>),
    /// What the host has found about itself.
    Report(serde_json::Value),
    Refused(Refusal),
}

/// The bytes that the sender signs. No other connection has the same exporter (RFC 8446 §7.5), and the label keeps the
/// signature from being a proof for a replica.
pub(super) fn signed_message(exporter: &[u8; 32], volume: Uuid) -> Vec<u8> {
    [LABEL, exporter, volume.as_bytes()].concat()
}

/// One end of a connection.
pub(super) struct Line(BufReader<Established>);

impl Line {
    pub fn new(established: Established) -> Line {
        Line(BufReader::new(established))
    }

    pub fn tls(&self) -> &Established {
        self.0.get_ref()
    }

    pub fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut text = serde_json::to_vec(message)?;
        text.push(b'\n');
        self.0.get_mut().write_all(&text)
    }

    /// Reads a message. The error has the kind `InvalidData` if the line is no such message.
    pub fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut text = Vec::new();
        match self.0.by_ref().take(MESSAGE_BYTES_MAX).read_until(b'\n', &mut text) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(io::ErrorKind::TimedOut.into()),
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            Ok(1..) => Ok(()),
            Ok(0) | Err(_) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection has ended")),
        }?;
        serde_json::from_slice(&text).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}

const LABEL: &[u8] = b"sealblk v1 order";
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use admin::messages::ScrubRequest;
    use admin::snapshots::SnapshotEdit;
    use model::NewMember;

    #[test]
    fn orders_keep_their_text() {
        let node = || "a".parse().unwrap();
        let member = NewMember { node: node(), address: "a:1".to_owned(), zone: None };
        let orders = [
            (Order::Status, r#""status""#),
            (Order::EditSnapshots(SnapshotEdit::Take("s".parse().unwrap())), r#"{"edit-snapshots":{"take":"s"}}"#),
            (Order::Resize { size_bytes: 512 }, r#"{"resize":{"size_bytes":512}}"#),
            (Order::AddMember(member), r#"{"add-member":{"node":"a","address":"a:1"}}"#),
            (Order::RemoveMember(node()), r#"{"remove-member":"a"}"#),
            (Order::CatchUp(node()), r#"{"catch-up":"a"}"#),
            (Order::Scrub(ScrubRequest::default()), r#"{"scrub":{"repair":false,"trust":null,"rate":null}}"#),
        ];
        for (order, text) in orders {
            let text = format!(r#"{{"volume":"{}","proof":[1,2],"order":{text}}}"#, Uuid::nil());
            let letter = Letter { volume: Uuid::nil(), proof: Some(vec![1, 2]), order };
            assert!(matches!(serde_json::from_str(&text).unwrap(), Request::Order(read) if read == letter));
        }
        assert!(matches!(serde_json::from_str(r#""report""#).unwrap(), Request::Inquiry(Inquiry::Report)));
    }
}
