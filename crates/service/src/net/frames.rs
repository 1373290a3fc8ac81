//! A connection's byte stream, either plain or encrypted in frames. Each frame is a two-byte
//! big-endian length followed by that much ciphertext.
//!
//! Encryption sits below the JSON lines. Data is encrypted as it is sent, so the nonces are in the
//! order of the writes.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use crate::net::encryption::{Session, TAG_BYTES};
use crate::net::sockets::{self, Stream};

/// The maximum plaintext per frame, in bytes.
const FRAME: usize = 16 << 10;
const LENGTH_BYTES: usize = 2;
/// The number of bytes to read at a time. Idle connections keep encryption buffers up to this size,
/// and free larger ones after a second without data.
const CHUNK: usize = 4 << 10;

/// The receiving half of a connection.
pub(crate) struct Incoming {
    stream: Arc<Stream>,
    form: Form,
}

enum Form {
    /// Bytes that were read to detect a handshake and haven't been returned yet.
    Plain(Vec<u8>),
    Sealed(Opener),
}

/// Decrypts received frames.
struct Opener {
    session: Session,
    nonce: u64,
    /// The received data. The frames before `start` are decrypted.
    sealed: Vec<u8>,
    start: usize,
    /// The last decrypted frame. `opened[given..]` hasn't been returned yet.
    opened: Vec<u8>,
    given: usize,
}

impl Incoming {
    /// Receives plain data, starting with `ahead`, which has already been read.
    pub(crate) fn plain(stream: &Arc<Stream>, ahead: &[u8]) -> Incoming {
        Incoming { stream: stream.clone(), form: Form::Plain(ahead.to_vec()) }
    }

    pub(crate) fn sealed(stream: &Arc<Stream>, session: Session) -> Incoming {
        let opener = Opener {
            session,
            nonce: 0,
            sealed: Vec::new(),
            start: 0,
            opened: Vec::new(),
            given: 0,
        };
        Incoming { stream: stream.clone(), form: Form::Sealed(opener) }
    }

    pub(crate) fn stream(&self) -> &Arc<Stream> {
        &self.stream
    }

    /// Reads the available data, subject to the stream's timeout. Fails with `InvalidData` if
    /// authentication fails, and with `Interrupted` if only part of a frame has arrived.
    pub(crate) fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match &mut self.form {
            Form::Plain(ahead) if ahead.is_empty() => sockets::read(&self.stream, into),
            Form::Plain(ahead) => {
                let taken = ahead.len().min(into.len());
                into[..taken].copy_from_slice(&ahead[..taken]);
                ahead.drain(..taken);
                Ok(taken)
            }
            Form::Sealed(opener) => {
                if !opener.has_data(&self.stream)? {
                    return Ok(0);
                }
                let rest = &opener.opened[opener.given..];
                let taken = rest.len().min(into.len());
                into[..taken].copy_from_slice(&rest[..taken]);
                opener.given += taken;
                Ok(taken)
            }
        }
    }

    /// Waits for the first frame, and returns whether there is one. Fails like [`Incoming::read`].
    pub(crate) fn has_a_frame(&mut self) -> io::Result<bool> {
        match &mut self.form {
            Form::Plain(_) => Ok(false),
            Form::Sealed(opener) => opener.has_data(&self.stream),
        }
    }

    /// Returns whether a partial frame is buffered.
    pub(crate) fn is_within_a_frame(&self) -> bool {
        matches!(&self.form, Form::Sealed(opener) if opener.start < opener.sealed.len())
    }
}

impl Opener {
    /// Decrypts the next frame, unless a part of the last one is left. Reads from the stream if no
    /// frame is complete. Returns `false` if the stream has ended.
    fn has_data(&mut self, stream: &TcpStream) -> io::Result<bool> {
        if self.given < self.opened.len() || self.open_next()? {
            return Ok(true);
        }
        self.sealed.drain(..self.start);
        self.start = 0;
        let len = self.sealed.len();
        let room = self.next_length().map_or(CHUNK, |length| LENGTH_BYTES + length - len);
        self.sealed.resize(len + room.max(CHUNK), 0);
        let read = sockets::read(stream, &mut self.sealed[len..]);
        self.sealed.truncate(len + read.as_ref().copied().unwrap_or(0));
        match read {
            Ok(0) if len > 0 => Err(unauthentic("the connection closed mid-frame")),
            Ok(0) => Ok(false),
            Ok(_) if self.open_next()? => Ok(true),
            Ok(_) => Err(io::ErrorKind::Interrupted.into()),
            Err(error) => {
                if len == 0 {
                    self.free_long_frame();
                }
                Err(error)
            }
        }
    }

    /// Frees the buffers if a long frame has grown them, so that idle connections stay small.
    fn free_long_frame(&mut self) {
        if self.sealed.capacity() > CHUNK || self.opened.capacity() > CHUNK {
            self.sealed = Vec::new();
            self.opened = Vec::new();
            self.given = 0;
        }
    }

    /// Returns the length of the next frame, if it has arrived.
    fn next_length(&self) -> Option<usize> {
        let length = self.sealed[self.start..].first_chunk::<LENGTH_BYTES>()?;
        Some(usize::from(u16::from_be_bytes(*length)))
    }

    /// Decrypts the next frame. Returns `false` if it is not complete.
    fn open_next(&mut self) -> io::Result<bool> {
        let Some(length) = self.next_length() else { return Ok(false) };
        if !(TAG_BYTES + 1..=FRAME + TAG_BYTES).contains(&length) {
            return Err(unauthentic("invalid frame length"));
        }
        let start = self.start + LENGTH_BYTES;
        let Some(frame) = self.sealed.get(start..start + length) else { return Ok(false) };
        self.opened.resize(length - TAG_BYTES, 0);
        self.given = 0;
        if self.session.open(self.nonce, frame, &mut self.opened).is_none() {
            self.opened.clear();
            return Err(unauthentic("a frame was modified, lost or replayed"));
        }
        self.nonce += 1;
        self.start = start + length;
        Ok(true)
    }
}

fn unauthentic(problem: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

/// Encrypts outgoing data, one frame at a time.
pub(crate) struct Sealer {
    session: Session,
    nonce: u64,
    /// The last frame. `frame[sent..]` is still to be sent.
    frame: Vec<u8>,
    sent: usize,
}

impl Sealer {
    pub(crate) fn new(session: Session) -> Sealer {
        Sealer { session, nonce: 0, frame: Vec::new(), sent: 0 }
    }

    /// Returns the part of the last frame that is still to be sent.
    pub(crate) fn rest(&self) -> &[u8] {
        &self.frame[self.sent..]
    }

    pub(crate) fn on_sent(&mut self, bytes: usize) {
        self.sent += bytes;
    }

    /// Encrypts as much as fits into one frame, and returns the number of bytes taken. The last
    /// frame must have been sent.
    pub(crate) fn seal(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = &bytes[..bytes.len().min(FRAME)];
        let length = taken.len() + TAG_BYTES;
        self.frame.resize(LENGTH_BYTES + length, 0);
        let (head, sealed) = self.frame.split_at_mut(LENGTH_BYTES);
        // At most 16,400, which fits into two bytes.
        head.copy_from_slice(&(length as u16).to_be_bytes());
        let made = self.session.seal(self.nonce, taken, sealed);
        made.ok_or_else(|| io::Error::other("there are no nonces left"))?;
        self.nonce += 1;
        self.sent = 0;
        Ok(taken.len())
    }

    /// Frees the buffer after a long frame has been sent.
    pub(crate) fn free_long_frame(&mut self) {
        if self.frame.capacity() > CHUNK {
            self.frame = Vec::new();
            self.sent = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;
    use std::time::Duration;

    use super::*;
    use crate::net::encryption::sessions;

    /// Creates an encrypted connection: its sealer, its stream, and the receiving half.
    fn connection() -> (Sealer, TcpStream, Incoming) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let far = Arc::new(Stream::new(listener.accept().unwrap().0));
        far.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let (ours, theirs) = sessions();
        (Sealer::new(ours), near, Incoming::sealed(&far, theirs))
    }

    fn frames_of(sealer: &mut Sealer, mut bytes: &[u8]) -> Vec<u8> {
        let mut frames = Vec::new();
        while !bytes.is_empty() {
            let taken = sealer.seal(bytes).unwrap();
            frames.extend_from_slice(sealer.rest());
            sealer.on_sent(sealer.rest().len());
            bytes = &bytes[taken..];
        }
        sealer.free_long_frame();
        frames
    }

    fn read_all(incoming: &mut Incoming, size: usize, len: usize) -> Vec<u8> {
        let mut came = Vec::new();
        let mut buffer = vec![0; size];
        while came.len() < len {
            match incoming.read(&mut buffer) {
                Ok(0) => panic!("it ended"),
                Ok(read) => came.extend_from_slice(&buffer[..read]),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => panic!("{error}"),
                Err(_) => {}
            }
        }
        came
    }

    #[test]
    fn data_arrives_unchanged_in_portions_of_any_size() {
        let text: Vec<u8> = (0..FRAME * 2 + 77).map(|n| (n % 251) as u8).collect();
        for (portion, size) in [
            (usize::MAX, 1),
            (usize::MAX, 4_096),
            (1_000, 100),
            (7, 40_000),
            (1, 5),
            (16_401, 16_384),
        ] {
            let (mut sealer, mut near, mut incoming) = connection();
            let text = if portion < 10 || size == 1 { &text[..FRAME + 500] } else { &text[..] };
            let mut frames = frames_of(&mut sealer, &text[..300]);
            frames.extend(frames_of(&mut sealer, &text[300..]));
            std::thread::scope(|scope| {
                scope.spawn(move || {
                    frames
                        .chunks(portion.min(frames.len()))
                        .for_each(|part| near.write_all(part).unwrap());
                    near
                });
                assert!(read_all(&mut incoming, size, text.len()) == text, "{portion} {size}");
            });
            assert!(!incoming.is_within_a_frame());
        }
    }

    #[test]
    fn data_before_an_invalid_frame_is_returned() {
        let (mut sealer, mut near, mut incoming) = connection();
        let mut frames = frames_of(&mut sealer, b"one");
        let second = frames_of(&mut sealer, b"two");
        let third = frames_of(&mut sealer, b"three");
        frames.extend(third);
        frames.extend(second);
        near.write_all(&frames).unwrap();
        assert_eq!(read_all(&mut incoming, 100, 3), b"one");
        // The second frame was left out.
        let error = incoming.read(&mut [0; 100]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn idle_connection_frees_its_buffers() {
        let (mut sealer, mut near, mut incoming) = connection();
        let text = vec![b'x'; 3 * FRAME];
        let frames = frames_of(&mut sealer, &text);
        let writer = std::thread::spawn(move || {
            near.write_all(&frames).unwrap();
            near
        });
        assert!(read_all(&mut incoming, 1_000, text.len()) == text);
        let near = writer.join().unwrap();
        assert!(incoming.read(&mut [0; 100]).is_err(), "nothing comes");
        let Form::Sealed(opener) = &incoming.form else { panic!("it is sealed") };
        let kept = opener.sealed.capacity() + opener.opened.capacity() + sealer.frame.capacity();
        assert!(kept <= 2 * CHUNK, "{kept}");
        drop(near);
    }
}
