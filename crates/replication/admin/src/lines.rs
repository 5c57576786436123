//! The framing on an admin socket: each message is one line of JSON.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::AskError;
use super::messages::{AdminRequest, Refused};
use super::server::CROWDED;

/// Sends a message.
pub fn write(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.set_write_timeout(Some(SEND_TIME))?;
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes())
}

/// Reads the next line of an answer. If the process has answered with [`Refused`], the error contains an
/// [`AskError`].
pub fn read_answer<T: DeserializeOwned>(reader: &mut impl BufRead) -> io::Result<T> {
    let mut line = String::new();
    reader.take(ANSWER_BYTES_MAX).read_line(&mut line)?;
    if line.is_empty() {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the process has ended without an answer"));
    }
    serde_json::from_str(&line).map_err(|error| match serde_json::from_str::<Refused>(&line) {
        Ok(Refused { refused }) if refused.starts_with(UNKNOWN_REQUEST) => io::Error::other(AskError::UnknownRequest),
        Ok(Refused { refused }) if refused == CROWDED => io::Error::other(AskError::Crowded),
        Ok(Refused { refused }) => io::Error::other(AskError::Failed(refused)),
        Err(_) => {
            let what = format!("the process is of another release: restart it with this one ({error})");
            io::Error::new(io::ErrorKind::InvalidData, what)
        }
    })
}

/// Reads a request. The inner error is the refusal for a line that is not a valid request.
///
/// A client that sends nothing, as `nc -U` does, asks for the status.
pub fn read_request(stream: impl Read) -> io::Result<Result<AdminRequest, Refused>> {
    let mut line = Vec::new();
    let read = BufReader::new(stream.take(REQUEST_BYTES_MAX)).read_until(b'\n', &mut line);
    if let Err(error) = read {
        let is_timeout = matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut);
        if !is_timeout || !line.is_empty() {
            return Err(error);
        }
    }
    if line.is_empty() {
        return Ok(Ok(AdminRequest::Status));
    }
    Ok(serde_json::from_slice(&line).map_err(|error| Refused { refused: format!("not a request: {error}") }))
}

/// The start of the refusal with which every release answers a request that only a later release knows.
const UNKNOWN_REQUEST: &str = "not a request: unknown variant";
const SEND_TIME: Duration = Duration::from_secs(2);
const REQUEST_BYTES_MAX: u64 = 64 << 10;
/// The longest line of an answer: enough for the status of a replica with 20,000 open copies.
const ANSWER_BYTES_MAX: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_client_asks_for_the_status_and_nonsense_is_refused() {
        assert_eq!(read_request(b"".as_slice()).unwrap(), Ok(AdminRequest::Status));
        for text in ["\n", "status\n", "{}\n", r#"{"request":"release","volume":"nonsense"}"#] {
            assert!(read_request(text.as_bytes()).unwrap().is_err(), "{text}");
        }
    }

    #[test]
    fn a_line_without_an_end_is_cut_off() {
        let endless = || io::repeat(b'1');
        assert!(read_request(endless()).unwrap().is_err());
        assert!(read_answer::<Refused>(&mut BufReader::new(endless())).is_err());
    }

    #[test]
    fn request_that_an_earlier_release_does_not_know_is_explained() {
        let refused = read_request(br#"{"request":"of-a-later-release"}"#.as_slice()).unwrap().unwrap_err();
        let line = serde_json::to_string(&refused).unwrap();
        let error = read_answer::<AdminRequest>(&mut line.as_bytes()).unwrap_err();
        assert!(error.to_string().contains("of an earlier release"), "{error}");
    }

    #[test]
    fn a_refusal_is_an_error_with_its_reason() {
        let error = read_answer::<AdminRequest>(&mut b"{\"refused\":\"too busy\"}\n".as_slice()).unwrap_err();
        assert_eq!(error.to_string(), "too busy");
        let error = read_answer::<AdminRequest>(&mut b"".as_slice()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }
}
