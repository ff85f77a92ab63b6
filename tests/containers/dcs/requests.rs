//! Counts the requests in what a client sends.

/// The preface that starts an HTTP/2 connection.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The size of a frame header: length, type, flags and stream ID.
const FRAME_HEADER: usize = 9;
/// The type of the frame that starts a request.
const HEADERS: u8 = 1;

/// The request counter of one connection. For protocols other than HTTP/2, each piece of data read counts as one request.
#[derive(Default)]
pub(crate) struct Requests {
    /// For HTTP/2: the remaining length of the current frame's body, and the bytes of the next header received so far.
    frames: Option<(u32, Vec<u8>)>,
    begun: bool,
}

impl Requests {
    /// Returns how many requests begin in this piece of data.
    pub(crate) fn begin_in(&mut self, mut piece: &[u8]) -> u64 {
        if !std::mem::replace(&mut self.begun, true)
            && let Some(rest) = piece.strip_prefix(PREFACE)
        {
            self.frames = Some((0, Vec::new()));
            piece = rest;
        }
        let Some((body, header)) = &mut self.frames else {
            return 1;
        };
        let mut begun = 0;
        for byte in piece {
            if *body > 0 {
                *body -= 1;
                continue;
            }
            header.push(*byte);
            if let [a, b, c, kind, ..] = header[..]
                && header.len() == FRAME_HEADER
            {
                *body = u32::from_be_bytes([0, a, b, c]);
                begun += u64::from(kind == HEADERS);
                header.clear();
            }
        }
        begun
    }
}
