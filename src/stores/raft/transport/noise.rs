//! A key agreement that an eavesdropper cannot follow: Noise, revision 34 (noiseprotocol.org).
//!
//! ```text
//! -> e
//! <- e, ee
//! -> s, se, psk
//! ```
//!
//! From the token `psk` on, everything that is encrypted depends on the secret (section 9.2), so any later tag can be used to test a guess at the
//! secret. The modifier decides where the token stands (9.4). Section 9.3 requires only that the sender's own `e` comes first, so that no key is used
//! twice. That is not enough for a secret that people choose, which has less than the 256 bits that section 14 assumes:
//!
//! - `psk0` would put the token before `ee`, so a recording of the first message would allow guessing.
//! - `psk2`, in the patterns with two messages, puts it after `ee`, which an eavesdropper does not know. But the callee would use the secret first,
//!   and so give any caller enough to guess with.
//! - `psk3` makes the caller use the secret first, and the caller has chosen which node it calls.
//!
//! XN is the smallest pattern with a third message. Its `s` is not an identity here: it is generated for each connection, like `e`.

use std::io;

use snow::resolvers::{DefaultResolver, FallbackResolver, RingResolver};
use snow::{Builder, HandshakeState};

use super::{SECRET_MISMATCH, invalid, refused};

const PATTERN: &str = "Noise_XNpsk3_25519_ChaChaPoly_SHA256";
/// The index of the pre-shared key that `psk3` uses.
const PSK_INDEX: usize = 3;
/// A buffer size that is larger than any of the messages.
const MESSAGE_BYTES: usize = 256;

/// The keys that result from the agreement. Only the two sides know them.
pub(super) type SharedKeys = ([u8; 32], [u8; 32]);

/// One side of an agreement, between its first message and its end.
pub(super) struct KeyAgreement(HandshakeState);

impl KeyAgreement {
    /// Begins the agreement as the caller, and returns the first message.
    pub(super) fn call() -> io::Result<(KeyAgreement, Vec<u8>)> {
        let builder = builder()?;
        let own = builder.generate_keypair().map_err(invalid)?;
        let state = builder
            .local_private_key(&own.private)
            .and_then(Builder::build_initiator);
        let mut agreement = KeyAgreement(state.map_err(invalid)?);
        let message = agreement.write()?;
        Ok((agreement, message))
    }

    /// Reads the first message as the callee, and returns the second.
    pub(super) fn answer(first: &[u8]) -> io::Result<(KeyAgreement, Vec<u8>)> {
        KeyAgreement::respond(builder()?, first)
    }

    /// Like [`KeyAgreement::answer`], with one agreement for each of two secrets. An agreement cannot be copied, and a wrong secret spoils it.
    pub(super) fn answer_twice(first: &[u8]) -> io::Result<([KeyAgreement; 2], Vec<u8>)> {
        // Both get the same new key, so they produce the same message. It is sent once, and the key serves no other connection.
        let own = builder()?.generate_keypair().map_err(invalid)?;
        let respond = || {
            KeyAgreement::respond(
                builder()?.fixed_ephemeral_key_for_testing_only(&own.private),
                first,
            )
        };
        let ((one, message), (other, _)) = (respond()?, respond()?);
        Ok(([one, other], message))
    }

    fn respond(builder: Builder<'_>, first: &[u8]) -> io::Result<(KeyAgreement, Vec<u8>)> {
        let mut agreement = KeyAgreement(builder.build_responder().map_err(invalid)?);
        agreement.read(first).map_err(invalid)?;
        let message = agreement.write()?;
        Ok((agreement, message))
    }

    /// Reads the second message as the caller. Returns the keys and the third message, which proves that the caller knows the secret.
    pub(super) fn prove(
        mut self,
        second: &[u8],
        secret: &[u8; 32],
    ) -> io::Result<(SharedKeys, Vec<u8>)> {
        self.read(second).map_err(invalid)?;
        self.0.set_psk(PSK_INDEX, secret).map_err(invalid)?;
        let message = self.write()?;
        Ok((self.0.dangerously_get_raw_split(), message))
    }

    /// Verifies the third message as the callee, and returns the keys.
    ///
    /// # Errors
    /// Returns `PermissionDenied` if the message was made with another secret.
    pub(super) fn examine(mut self, third: &[u8], secret: &[u8; 32]) -> io::Result<SharedKeys> {
        self.0.set_psk(PSK_INDEX, secret).map_err(invalid)?;
        self.read(third).map_err(|_| refused(SECRET_MISMATCH))?;
        Ok(self.0.dangerously_get_raw_split())
    }

    fn write(&mut self) -> io::Result<Vec<u8>> {
        let mut message = vec![0; MESSAGE_BYTES];
        let length = self.0.write_message(&[], &mut message).map_err(invalid)?;
        message.truncate(length);
        Ok(message)
    }

    fn read(&mut self, message: &[u8]) -> Result<(), snow::Error> {
        let mut payload = [0; MESSAGE_BYTES];
        self.0.read_message(message, &mut payload).map(drop)
    }
}

fn builder<'a>() -> io::Result<Builder<'a>> {
    // ring provides every primitive except the key exchange.
    let resolver = FallbackResolver::new(Box::new(RingResolver), Box::new(DefaultResolver));
    let pattern = PATTERN.parse().map_err(invalid)?;
    Ok(Builder::with_resolver(pattern, Box::new(resolver)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: [u8; 32] = [1; 32];
    const WRONG: [u8; 32] = [2; 32];

    /// Returns, for each message, whether a third party with its own keys can read it when it uses `guess` as the secret.
    fn fit(mut state: HandshakeState, messages: &[&[u8]], guess: &[u8; 32]) -> Vec<bool> {
        for place in 0..=PSK_INDEX {
            state.set_psk(place, guess).unwrap();
        }
        let mut all = KeyAgreement(state);
        let read = |message: &&[u8]| {
            let fits = all.read(message).is_ok();
            if fits && !all.0.is_handshake_finished() {
                all.write().unwrap();
            }
            fits
        };
        messages.iter().map(read).collect()
    }

    #[test]
    fn both_sides_have_the_same_in_the_end_and_each_time_something_else() {
        let agree = || {
            let (caller, first) = KeyAgreement::call().unwrap();
            let (callee, second) = KeyAgreement::answer(&first).unwrap();
            let (common, third) = caller.prove(&second, &SECRET).unwrap();
            assert_eq!(callee.examine(&third, &SECRET).unwrap(), common);
            common
        };
        let (one, other) = (agree(), agree());
        assert!(one.0 != one.1 && one.0 != other.0 && one.1 != other.1);
    }

    #[test]
    fn a_recording_fits_every_secret_equally() {
        let (caller, first) = KeyAgreement::call().unwrap();
        let (_, second) = KeyAgreement::answer(&first).unwrap();
        let (_, third) = caller.prove(&second, &SECRET).unwrap();
        let as_callee = |guess| {
            let state = builder().unwrap().build_responder().unwrap();
            fit(state, &[&first, &third], guess)
        };
        assert_eq!(as_callee(&SECRET), [true, false]);
        assert_eq!(as_callee(&WRONG), [true, false]);
    }

    #[test]
    fn a_stranger_who_calls_is_told_nothing_to_guess_with() {
        for guess in [SECRET, WRONG] {
            let (mut stranger, first) = KeyAgreement::call().unwrap();
            let (callee, second) = KeyAgreement::answer(&first).unwrap();
            for place in 0..=PSK_INDEX {
                stranger.0.set_psk(place, &guess).unwrap();
            }
            assert!(stranger.read(&second).is_ok());
            let third = stranger.write().unwrap();
            assert_eq!(callee.examine(&third, &SECRET).is_ok(), guess == SECRET);
        }
    }

    #[test]
    fn what_is_no_message_is_refused() {
        let (_, first) = KeyAgreement::call().unwrap();
        for wrong in [
            &[][..],
            &first[1..],
            &[first.clone(), vec![0]].concat(),
            &[7; 5000],
        ] {
            let error = KeyAgreement::answer(wrong).err().unwrap();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
            let (caller, _) = KeyAgreement::call().unwrap();
            let error = caller.prove(wrong, &SECRET).err().unwrap();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
            let (callee, _) = KeyAgreement::answer(&first).unwrap();
            let error = callee.examine(wrong, &SECRET).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
        }
    }
}
