//! A ring's encoding. Allocated tokens depend on the order of joins and leaves, so they are stored, not recomputed.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{DecodeError, NodeId, Wire};

use crate::codec;
use crate::member::{Domain, Member};
use crate::ring::{Ring, RingConfig, Tokens};

const VERSION: u8 = 1;
const INVALID: DecodeError = DecodeError::new("a ring");

impl Wire for Ring {
    fn encode(&self, out: &mut Vec<u8>) {
        let RingConfig { tokens_per_weight, tokens, seed, tokens_max } = self.config;
        out.extend([VERSION, u8::from(tokens == Tokens::Allocated)]);
        out.extend(tokens_per_weight.to_le_bytes());
        out.extend(seed.to_le_bytes());
        out.extend((tokens_max as u64).to_le_bytes());
        codec::push_len(self.members.len(), out);
        for Member { node, weight, domain } in &self.members {
            out.extend(node.0.to_le_bytes());
            out.extend([*weight, domain.zone, domain.host].into_iter().flat_map(u32::to_le_bytes));
        }
        for (token, member) in &self.tokens {
            out.extend(token.to_le_bytes());
            out.extend(member.to_le_bytes());
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Ring, DecodeError> {
        let bytes = &mut bytes;
        let tokens = match (codec::byte(bytes)?, codec::byte(bytes)?) {
            (VERSION, 0) => Tokens::Random,
            (VERSION, 1) => Tokens::Allocated,
            _ => return Err(INVALID),
        };
        let (tokens_per_weight, seed) = (codec::u32(bytes)?, codec::u64(bytes)?);
        let tokens_max = usize::try_from(codec::u64(bytes)?).map_err(|_| INVALID)?;
        let mut ring = Ring::new(RingConfig { tokens_per_weight, tokens, seed, tokens_max });
        let members = (0..codec::len(bytes)?).map(|_| member(bytes)).collect::<Result<Vec<_>, _>>()?;
        ring.admit_all(&members).map_err(|_| INVALID)?;
        let mut missing: Vec<usize> = members.iter().map(|member| ring.tokens_of(member)).collect();
        ring.members = members;
        while !bytes.is_empty() {
            let (token, member) = (codec::u64(bytes)?, codec::u32(bytes)?);
            if ring.tokens.last_key_value().is_some_and(|(last, _)| *last >= token) {
                return Err(INVALID);
            }
            *missing.get_mut(member as usize).filter(|missing| **missing > 0).ok_or(INVALID)? -= 1;
            ring.tokens.insert(token, member);
        }
        if missing.iter().all(|missing| *missing == 0) { Ok(ring) } else { Err(INVALID) }
    }
}

fn member(bytes: &mut Bytes) -> Result<Member, DecodeError> {
    let (node, weight) = (NodeId(codec::u64(bytes)?), codec::u32(bytes)?);
    Ok(Member { node, weight, domain: Domain { zone: codec::u32(bytes)?, host: codec::u32(bytes)? } })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring_with_history(tokens: Tokens) -> (Ring, Vec<u8>) {
        let config = RingConfig { tokens_per_weight: 4, tokens, ..RingConfig::default() };
        let members = [3, 1, 4, 2].map(|id| Member::alone(NodeId(id)).with_weight(id as u32));
        let mut ring = Ring::of(config, &members).expect("distinct nodes");
        ring.leave(NodeId(1)).expect("a member");
        let mut bytes = Vec::new();
        ring.encode(&mut bytes);
        (ring, bytes)
    }

    #[test]
    fn a_ring_is_restored_after_joins_and_leaves() {
        for tokens in [Tokens::Random, Tokens::Allocated] {
            let (ring, bytes) = ring_with_history(tokens);
            assert_eq!(Ring::decode(bytes.into()), Ok(ring));
        }
    }

    #[test]
    fn truncated_bytes_are_refused_and_changed_bytes_give_no_equal_ring() {
        let (ring, bytes) = ring_with_history(Tokens::Allocated);
        for index in 0..bytes.len() {
            assert!(Ring::decode(Bytes::copy_from_slice(&bytes[..index])).is_err());
            let mut changed = bytes.clone();
            changed[index] ^= 0x81;
            assert_ne!(Ring::decode(changed.into()).as_ref(), Ok(&ring));
        }
    }
}
