//! The requests with which a coordinator uses the site cache, and their protobuf conversions.

use pacsvault_model::{
    ids::{ObjectScope, StripeIndex, WriteId},
    site_cache::Inventory,
    wire::{InvalidField, Parsed, copy_bytes, parse_all, parse_fixed, parse_text, v1},
};

use super::{
    codec::{Codec, Encoded, Generated},
    messages::ShardData,
};

/// A request that returns whether a node has a cache.
#[derive(Debug, Clone, Copy)]
pub struct ProbeCache;

/// A request for the cached shards of a study.
#[derive(Debug, Clone)]
pub struct ListCachedShards {
    pub study: ObjectScope,
}

/// Complete shards that a reader has fetched from other sites.
#[derive(Debug, Clone)]
pub struct OfferShards {
    pub study: ObjectScope,
    pub shards: Vec<ShardData>,
}

/// A report that a study was read or stored in the site.
#[derive(Debug, Clone)]
pub struct ReportStudyUse {
    pub study: ObjectScope,
    /// Whether the caller stored to the study. Otherwise, it read the study.
    pub stored: bool,
    /// The number of stripe reads that the site served alone.
    pub hits: u32,
    /// The number of stripe reads that needed another site.
    pub misses: u32,
}

/// Parses the `study` field of a request.
///
/// # Errors
/// Fails unless `text` is the scope of a study.
pub fn parse_study(text: &str) -> Parsed<ObjectScope> {
    let scope: ObjectScope = parse_text("study", text)?;
    if scope.study().is_none() {
        return Err(InvalidField::new("study", "must identify a study"));
    }
    Ok(scope)
}

impl From<&ProbeCache> for v1::ProbeCacheRequest {
    fn from(_: &ProbeCache) -> Self {
        Self {}
    }
}

impl TryFrom<v1::ProbeCacheRequest> for ProbeCache {
    type Error = InvalidField;
    fn try_from(_: v1::ProbeCacheRequest) -> Parsed<Self> {
        Ok(Self)
    }
}

impl From<&ListCachedShards> for v1::ListCachedShardsRequest {
    fn from(list: &ListCachedShards) -> Self {
        Self {
            study: list.study.to_string(),
        }
    }
}

impl TryFrom<v1::ListCachedShardsRequest> for ListCachedShards {
    type Error = InvalidField;
    fn try_from(message: v1::ListCachedShardsRequest) -> Parsed<Self> {
        Ok(Self {
            study: parse_study(&message.study)?,
        })
    }
}

impl Codec<Inventory> for v1::ListCachedShardsResponse {
    fn encode<E: Encoded>(inventory: &Inventory) -> E {
        let stripes = inventory
            .0
            .iter()
            .map(|((write_id, stripe), shards)| v1::CachedStripe {
                write_id: copy_bytes(&write_id.0),
                stripe: stripe.0,
                shards: *shards,
            })
            .collect();
        <Generated as Codec<Self>>::encode(&Self { stripes })
    }

    fn decode(bytes: impl bytes::Buf) -> Parsed<Inventory> {
        let mut inventory = Inventory::default();
        for cached in <Generated as Codec<Self>>::decode(bytes)?.stripes {
            let write_id = WriteId(parse_fixed("write_id", &cached.write_id)?);
            let stripe = StripeIndex(cached.stripe);
            inventory.0.insert((write_id, stripe), cached.shards);
        }
        Ok(inventory)
    }
}

impl From<&OfferShards> for v1::OfferShardsRequest {
    fn from(offer: &OfferShards) -> Self {
        Self {
            study: offer.study.to_string(),
            shards: offer.shards.iter().map(v1::GetShardReply::from).collect(),
        }
    }
}

impl TryFrom<v1::OfferShardsRequest> for OfferShards {
    type Error = InvalidField;
    fn try_from(message: v1::OfferShardsRequest) -> Parsed<Self> {
        Ok(Self {
            study: parse_study(&message.study)?,
            shards: parse_all("shards", message.shards)?,
        })
    }
}

impl From<&ReportStudyUse> for v1::ReportStudyUseRequest {
    fn from(report: &ReportStudyUse) -> Self {
        Self {
            study: report.study.to_string(),
            stored: report.stored,
            hits: report.hits,
            misses: report.misses,
        }
    }
}

impl TryFrom<v1::ReportStudyUseRequest> for ReportStudyUse {
    type Error = InvalidField;
    fn try_from(message: v1::ReportStudyUseRequest) -> Parsed<Self> {
        Ok(Self {
            study: parse_study(&message.study)?,
            stored: message.stored,
            hits: message.hits,
            misses: message.misses,
        })
    }
}
