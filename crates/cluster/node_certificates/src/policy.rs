//! Decides who gets a certificate for which name.

use std::fmt;

use k8s_openapi::api::certificates::v1::CertificateSigningRequestSpec;

use kubernetes::name::{Namespace, ObjectName};
use tls::authority::SigningRequest;

/// The ServiceAccounts whose pods get certificates.
#[derive(Clone, Debug)]
pub struct Accounts {
    /// The account whose pods get a certificate for the name of their node.
    pub node: Account,
    /// The account whose pods get a certificate for the account's own name.
    pub service: Account,
    /// The accounts whose pods get a certificate for the name of `service`, too.
    pub tools: Vec<Account>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    pub namespace: Namespace,
    pub name: ObjectName,
}

/// A request that may be signed.
pub struct Granted {
    pub name: String,
    pub request: SigningRequest,
}

/// Why a request is denied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    #[error("{user} gets no certificate of a node: use ServiceAccount {expected}")]
    Account { user: String, expected: String },
    #[error(
        "the API server does not say which node the request is from: use the token of a pod, and Kubernetes 1.30 or newer; with an older one, create certificates by hand"
    )]
    NoNode,
    #[error("the request is from {name} and must be for the DNS name {name} only")]
    Name { name: String },
    #[error("the request is not PEM, is damaged, or is not signed with its own key")]
    Damaged,
    /// The API server rejects the certificate for this key. For example, the request's signature algorithm may belong
    /// to another curve than the key.
    #[error("the API server does not accept a certificate with this key: use a key of ECDSA over P-256")]
    Key,
    #[error("the usages must be `digital signature`, `client auth` and `server auth`")]
    Usages,
}

impl Accounts {
    /// Checks whether a request may be signed. The requester's identity in `spec` was filled in by the API server.
    pub fn check(&self, spec: &CertificateSigningRequestSpec) -> Result<Granted, Denial> {
        let user = spec.username.as_deref().unwrap_or_default();
        let name = if user == self.node.user() {
            node(spec).ok_or(Denial::NoNode)?
        } else if user == self.service.user() || self.tools.iter().any(|tool| user == tool.user()) {
            self.service.name.as_str()
        } else {
            return Err(Denial::Account { user: user.to_owned(), expected: self.node.to_string() });
        };
        let request = SigningRequest::from_pem(&spec.request.0).ok_or(Denial::Damaged)?;
        if !request.is_for(name) {
            return Err(Denial::Name { name: name.to_owned() });
        }
        let usages = spec.usages.as_deref().unwrap_or_default();
        if usages.len() != USAGES.len() || !USAGES.iter().all(|usage| usages.iter().any(|given| given == usage)) {
            return Err(Denial::Usages);
        }
        Ok(Granted { name: name.to_owned(), request })
    }
}

impl Account {
    /// The account's name as a user of the API server.
    fn user(&self) -> String {
        format!("system:serviceaccount:{}:{}", self.namespace, self.name)
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Returns the node of the pod whose token authenticated the request.
fn node(spec: &CertificateSigningRequestSpec) -> Option<&str> {
    match spec.extra.as_ref()?.get(NODE_NAME)?.as_slice() {
        [name] => Some(name),
        _ => None,
    }
}

/// The key usages of a node's certificate: a node is both a client and a server.
pub const USAGES: [&str; 3] = ["digital signature", "client auth", "server auth"];

/// The key in a request's `extra` under which the API server records the node of the pod's token.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    fn account(namespace: &str, name: &str) -> Account {
        Account { namespace: namespace.parse().unwrap(), name: name.parse().unwrap() }
    }

    fn accounts() -> Accounts {
        Accounts {
            node: account("replicas", "node"),
            service: account("system", "csi"),
            tools: vec![account("system", "tools")],
        }
    }

    fn request(user: &str, node: Option<&str>, name: &str) -> CertificateSigningRequestSpec {
        let (_, request) = SigningRequest::create(name).unwrap();
        CertificateSigningRequestSpec {
            username: Some(format!("system:serviceaccount:{user}")),
            extra: node.map(|node| [(NODE_NAME.to_owned(), vec![node.to_owned()])].into()),
            request: ByteString(request.into_bytes()),
            usages: Some(USAGES.map(str::to_owned).to_vec()),
            ..Default::default()
        }
    }

    #[test]
    fn a_pod_gets_a_certificate_for_its_own_node_only() {
        let check = |user, node, name| accounts().check(&request(user, node, name)).map(|granted| granted.name);
        assert_eq!(check("replicas:node", Some("node-a"), "node-a").unwrap(), "node-a");
        assert_eq!(check("system:csi", Some("node-a"), "csi").unwrap(), "csi");
        let refusal = |name: &str| Denial::Name { name: name.to_owned() };
        assert_eq!(check("replicas:node", Some("node-a"), "node-b"), Err(refusal("node-a")));
        assert_eq!(check("replicas:node", Some("node-a"), "csi"), Err(refusal("node-a")));
        assert_eq!(check("system:csi", Some("node-a"), "node-a"), Err(refusal("csi")));
        assert_eq!(check("system:tools", Some("node-a"), "csi").unwrap(), "csi");
        assert_eq!(check("system:tools", Some("node-a"), "node-a"), Err(refusal("csi")));
        assert_eq!(check("replicas:node", None, "node-a"), Err(Denial::NoNode));
        for user in ["replicas:csi", "system:node", "replicas:node2", ""] {
            assert!(matches!(check(user, Some("node-a"), "node-a"), Err(Denial::Account { .. })), "{user}");
        }
    }

    #[test]
    fn damaged_requests_and_other_usages_are_refused() {
        let good = request("replicas:node", Some("node-a"), "node-a");
        let check = |spec| accounts().check(&spec).map(|granted| granted.name);
        let damaged = CertificateSigningRequestSpec { request: ByteString(b"x".to_vec()), ..good.clone() };
        assert_eq!(check(damaged), Err(Denial::Damaged));
        for usages in [None, Some(vec!["client auth"]), Some([&USAGES[..], &["cert sign"]].concat())] {
            let usages = usages.map(|usages| usages.into_iter().map(str::to_owned).collect());
            assert_eq!(check(CertificateSigningRequestSpec { usages, ..good.clone() }), Err(Denial::Usages));
        }
    }
}
