//! Request identifiers and fingerprints.

use core::fmt;
use core::str::FromStr;

/// A client-generated idempotency token, which stays the same across the retries of one operation.
///
/// The upper 48 bits are its creation time in Unix milliseconds and the rest are random, so a version 7 UUID
/// or a ULID is a valid token. For any other key use [`Token::from_key`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Token(pub u128);

/// The number of bits below the timestamp.
const RANDOM_BITS: u32 = 80;
/// Marks a token made from a key. As a timestamp it would lie after the year 10,000.
const KEY_PREFIX: u128 = 0xffff << 112;

impl Token {
    /// Creates a token with the timestamp `issued_ms`, in Unix milliseconds, and the lower 80 bits of
    /// `random`. Use fresh random bits for each operation.
    #[must_use]
    pub fn new(issued_ms: u64, random: u128) -> Token {
        let random = random & ((1 << RANDOM_BITS) - 1);
        Token((u128::from(issued_ms) << RANDOM_BITS) | random)
    }

    /// The token for an arbitrary key, such as `order-1234` or a UUID version 4: a 112-bit, non-cryptographic digest.
    ///
    /// A ledger remembers it for the whole retention after its operation ends, and refuses new keys while it is full.
    #[must_use]
    pub fn from_key(key: impl AsRef<[u8]>) -> Token {
        let Fingerprint(hash) = Fingerprint::of(&[key.as_ref()]);
        Token(KEY_PREFIX | (hash ^ (hash >> 112)))
    }

    /// Returns whether the token came from [`Token::from_key`], and so has no timestamp.
    #[must_use]
    pub fn is_key(self) -> bool {
        self.0 >= KEY_PREFIX
    }

    /// Returns the creation time by the client's clock, in Unix milliseconds. Meaningless if
    /// [`Token::is_key`].
    #[must_use]
    pub fn issued_ms(self) -> u64 {
        (self.0 >> RANDOM_BITS) as u64
    }
}

impl fmt::Display for Token {
    /// Formats the token as 32 hexadecimal digits.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The error for parsing an empty string as a [`Token`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TokenError;

impl fmt::Display for TokenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a token cannot be empty")
    }
}

impl core::error::Error for TokenError {}

impl FromStr for Token {
    type Err = TokenError;

    /// 32 hexadecimal digits, with or without a UUID's dashes, are the token's bits. A dashed UUID version 4 and any
    /// other text are keys ([`Token::from_key`]).
    fn from_str(text: &str) -> Result<Token, TokenError> {
        let is_uuid_v4 = |bits: u128| text.len() == 36 && (bits >> 76) & 0xf == 4 && (bits >> 62) & 3 == 2;
        match hexadecimal(text) {
            Some(bits) if !is_uuid_v4(bits) => Ok(Token(bits)),
            Some(_) => Ok(Token::from_key(text.to_ascii_lowercase())),
            None if text.is_empty() => Err(TokenError),
            None => Ok(Token::from_key(text)),
        }
    }
}

fn hexadecimal(text: &str) -> Option<u128> {
    let (mut value, mut digits) = (0_u128, 0_usize);
    for (at, character) in text.char_indices() {
        if character == '-' && matches!(at, 8 | 13 | 18 | 23) {
            continue;
        }
        value = value << 4 | u128::from(character.to_digit(16)?);
        digits += 1;
    }
    (digits == 32).then_some(value)
}

/// The identifier by which retries of an operation are deduplicated.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Ticket {
    /// A standalone, client-generated token that needs no session.
    Free(Token),
    /// A sequence number within a session.
    Sequenced {
        /// The session number from [`super::Ledger::open`].
        session: u64,
        /// The operation's number, which the client assigns consecutively from 1.
        sequence: u64,
    },
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ticket::Free(token) => token.fmt(f),
            Ticket::Sequenced { session, sequence } => write!(f, "s{session}.{sequence}"),
        }
    }
}

/// A digest of a request's contents, which detects a ticket reused for a different request. It is not
/// cryptographic, so it catches mistakes but not forgery.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Fingerprint(pub u128);

impl Fingerprint {
    /// Hashes `parts` in order with 128-bit FNV-1a, prefixing each with its length. O(bytes).
    #[must_use]
    pub fn of(parts: &[&[u8]]) -> Fingerprint {
        const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
        let mut hash: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
        let mut take = |bytes: &[u8]| {
            for byte in bytes {
                hash = (hash ^ u128::from(*byte)).wrapping_mul(PRIME);
            }
        };
        for part in parts {
            // The length distinguishes ("a", "bc") from ("ab", "c").
            take(&(part.len() as u64).to_le_bytes());
            take(part);
        }
        Fingerprint(hash)
    }
}
