//! Certificates for the nodes of a Kubernetes cluster, without copying a file by hand.
//!
//! A pod on each node generates a private key there and posts a `CertificateSigningRequest` for the signer [`SIGNER`].
//! The controller answers the request. The pod's token identifies the node: the API server writes the name of the pod's
//! node into each request (from Kubernetes 1.30 on), so a compromised node can only get a certificate for its own name.
//!
//! | module | contents |
//! | --- | --- |
//! | [`requester`] | on the node: asks for the certificate, and renews it |
//! | [`signer`] | in the controller: signs requests, or denies them |
//! | [`policy`] | who gets a certificate for which name |
//! | [`authority`] | the authority that signs, and what nodes need to know about it |

pub mod authority;
pub mod policy;
pub mod requester;
pub mod signer;

/// The `signerName` of the requests. Also the organization in the subject of the signed certificates.
pub const SIGNER: &str = "sealblk.io/node";
