//! Decompresses an image while it is read.

use std::fmt;
use std::io::{self, BufRead, BufReader, Read};

use flate2::read::MultiGzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// The compression of a raw image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// RFC 1952.
    Gzip,
    /// The `.xz` file format.
    Xz,
    /// RFC 8878.
    Zstd,
}

impl Compression {
    /// Decompresses a stream. A truncated stream and a wrong checksum are errors.
    pub fn decode<'a>(self, compressed: impl Read + Send + 'a) -> impl Read + Send + 'a {
        let decoder: Box<dyn Read + Send + 'a> = match self {
            Compression::Gzip => Box::new(MultiGzDecoder::new(compressed)),
            Compression::Xz => Box::new(XzReader::new_mem_limit(BufReader::new(compressed), true, XZ_MEMORY_KIB_MAX)),
            Compression::Zstd => Box::new(ZstdReader::new(compressed)),
        };
        Explained { compression: self, decoder }
    }
}

/// Turns a decoder's errors into messages for users.
struct Explained<'a> {
    compression: Compression,
    decoder: Box<dyn Read + Send + 'a>,
}

impl Read for Explained<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.decoder.read(buffer).map_err(|error| match error.raw_os_error() {
            Some(_) => error,
            None => invalid(format!(
                "its {} data is damaged or incomplete ({error}): download the image again",
                self.compression
            )),
        })
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Compression::Gzip => "gzip",
            Compression::Xz => "xz",
            Compression::Zstd => "zstd",
        })
    }
}

/// Reads all frames of a zstd file. The library's decoder reads a single frame, and leaves the checksum to its caller.
pub(super) struct ZstdReader<R> {
    compressed: BufReader<R>,
    decoder: FrameDecoder,
    in_frame: bool,
}

impl<R: Read> ZstdReader<R> {
    pub(super) fn new(compressed: R) -> ZstdReader<R> {
        ZstdReader { compressed: BufReader::new(compressed), decoder: FrameDecoder::new(), in_frame: false }
    }

    /// Starts the next frame with content. Returns false at the end of the file.
    fn next_frame(&mut self) -> io::Result<bool> {
        while !self.compressed.fill_buf()?.is_empty() {
            match self.decoder.reset(&mut self.compressed) {
                Ok(()) => return Ok(true),
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                    let mut skipped = (&mut self.compressed).take(length.into());
                    if io::copy(&mut skipped, &mut io::sink())? < length.into() {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
                Err(error) => return Err(invalid(error)),
            }
        }
        Ok(false)
    }
}

impl<R: Read> Read for ZstdReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if !self.in_frame {
                self.in_frame = self.next_frame()?;
                if !self.in_frame {
                    return Ok(0);
                }
            }
            if self.decoder.can_collect() > 0 {
                return self.decoder.read(buffer);
            }
            if !self.decoder.is_finished() {
                let blocks = BlockDecodingStrategy::UptoBlocks(1);
                self.decoder.decode_blocks(&mut self.compressed, blocks).map_err(invalid)?;
                continue;
            }
            let expected = self.decoder.get_checksum_from_data();
            if expected.is_some() && expected != self.decoder.get_calculated_checksum() {
                return Err(invalid("the checksum is wrong"));
            }
            self.in_frame = false;
        }
    }
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// The memory limit of the xz decoder. `xz -9` needs 65 MiB. The zstd decoder has its own limit of 128 MiB, like `zstd`
/// itself.
const XZ_MEMORY_KIB_MAX: u32 = 512 << 10;
