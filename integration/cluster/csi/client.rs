//! Calls the driver: gRPC on its Unix socket.

use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use support::PATIENCE;
use tonic::{Code, Status};

#[derive(Clone)]
pub struct Client {
    socket: PathBuf,
}

impl Client {
    pub fn new(socket: &Path) -> Client {
        Client { socket: socket.to_owned() }
    }

    /// Calls a method, such as `Node/NodeGetInfo`.
    pub fn call<A: Message + Default>(&self, method: &str, request: &impl Message) -> Result<A, Status> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let answer = async { tokio::time::timeout(PATIENCE, self.answer(method, request.encode_to_vec())).await };
        runtime.block_on(answer).unwrap_or_else(|_| panic!("{method} was not answered"))
    }

    /// Calls a method that must succeed. If something does not answer in time, it is called again, as by Kubernetes.
    pub fn succeed<A: Message + Default>(&self, method: &str, request: &impl Message) -> A {
        let deadline = Instant::now() + PATIENCE;
        loop {
            match self.call(method, request) {
                Ok(answer) => return answer,
                Err(status) if status.code() == Code::Unavailable && Instant::now() < deadline => {
                    println!("{method}, again: {status}");
                    thread::sleep(Duration::from_secs(1));
                }
                Err(status) => panic!("{method}: {status}"),
            }
        }
    }

    /// Calls a method until the resizer would take up a user's next wish. It repeats the old one after each code that may mean
    /// "still running" (`IsFinalError` in its `pkg/util/util.go`).
    pub fn call_as_resizer<A: Message + Default>(&self, method: &str, request: &impl Message) -> Result<A, Status> {
        let uncertain =
            [Code::Cancelled, Code::DeadlineExceeded, Code::Unavailable, Code::ResourceExhausted, Code::Aborted];
        let deadline = Instant::now() + PATIENCE;
        loop {
            match self.call(method, request) {
                Err(status) if uncertain.contains(&status.code()) => {
                    assert!(Instant::now() < deadline, "the resizer would repeat {method} for ever: {status}");
                    println!("{method}, again: {status}");
                    thread::sleep(Duration::from_millis(200));
                }
                answer => return answer,
            }
        }
    }

    /// Calls a method that must fail.
    pub fn code<A: Message + Default>(&self, method: &str, request: &impl Message) -> Code {
        match self.call::<A>(method, request) {
            Ok(_) => panic!("{method} has succeeded"),
            Err(status) => status.code(),
        }
    }

    async fn answer<A: Message + Default>(&self, method: &str, message: Vec<u8>) -> Result<A, Status> {
        let gone = |error: &dyn std::fmt::Display| Status::unknown(format!("the connection has ended: {error}"));
        let stream = tokio::net::UnixStream::connect(&self.socket).await.map_err(|error| gone(&error))?;
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(|error| gone(&error))?;
        tokio::spawn(connection);
        // One byte says that it is not compressed, four have its length.
        let body = [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat();
        let request = Request::post(format!("http://localhost/csi.v1.{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Full::new(Bytes::from(body)))
            .expect("a request");
        let (head, body) = sender.send_request(request).await.map_err(|error| gone(&error))?.into_parts();
        let body = body.collect().await.map_err(|error| gone(&error))?;
        let status =
            body.trailers().and_then(Status::from_header_map).or_else(|| Status::from_header_map(&head.headers));
        match status.expect("a status") {
            status if status.code() == Code::Ok => Ok(A::decode(&body.to_bytes()[5..]).expect("the answer")),
            status => Err(status),
        }
    }
}
