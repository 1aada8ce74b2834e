//! Reports the *shape* of new stripes, and how many stored stripes have a wider shape. A shape is
//! an erasure code layout, such as 10+4. A wider shape has more data shards, and survives fewer
//! node losses. Gateways *restripe* the wider stripes: they rewrite them in the shape that new
//! stripes get.

use serde_json::{Value, json};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::queries;
use tenfour_placement::ClusterMap;
use tenfour_types::Shape;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShapesInUse {
    /// The shape of new stripes.
    pub current: Shape,
    /// The widest shape that any stored stripe may have. It determines the cluster's fault
    /// tolerance.
    pub widest: Shape,
    /// Number of stripes that are wider than `current`; `None` if that is not known.
    pub wider_stripe_count: Option<u64>,
}

impl ShapesInUse {
    /// Returns the shapes, assuming that no stored stripe is wider than the current shape.
    pub fn assume_none_wider(map: &ClusterMap) -> Self {
        let current = map.shape();
        Self {
            current,
            widest: current,
            wider_stripe_count: Some(0),
        }
    }

    /// Returns the shapes to assume if the stored stripes could not be counted. Any stripe may then
    /// have the widest possible shape, 10+4.
    pub fn assume_worst_case(map: &ClusterMap) -> Self {
        let current = map.shape();
        Self {
            current,
            widest: Shape::FULL,
            wider_stripe_count: (current == Shape::FULL).then_some(0),
        }
    }

    /// Queries the metadata groups for the shapes in use. Skips the query if the current shape is
    /// 10+4, because no stripe can be wider.
    pub async fn fetch(metadata: &Metadata, map: &ClusterMap) -> Self {
        let mut shapes = Self::assume_none_wider(map);
        if shapes.current == Shape::FULL {
            return shapes;
        }
        let Ok(responses) = metadata.query_all_groups(&queries::Shapes).await else {
            return Self::assume_worst_case(map);
        };
        for (_, response) in responses {
            let Some(stripe_counts_by_shape) = response.response else {
                return Self::assume_worst_case(map);
            };
            shapes.widest = shapes
                .widest
                .max(stripe_counts_by_shape.widest().unwrap_or(shapes.widest));
            shapes.wider_stripe_count = shapes
                .wider_stripe_count
                .map(|count| count + stripe_counts_by_shape.count_wider_than(shapes.current));
        }
        shapes
    }

    /// Returns the line for `tenfour status`.
    pub fn to_text(&self, map: &ClusterMap) -> String {
        let shape = self.current;
        let node_tolerance = map.intended_node_tolerance();
        let domain_noun = map.spread_domain_noun();
        let plural_suffix = if node_tolerance == 1 { "" } else { "s" };
        let wider_stripes_text = match self.wider_stripe_count {
            Some(0) => String::new(),
            Some(stripe_count) => {
                format!("; {stripe_count} older stripes are wider, and are waiting to be restriped")
            }
            None => "; the shapes of older stripes are not known yet".to_owned(),
        };
        format!(
            "stripe shape: {shape}, to survive the loss of {node_tolerance} {domain_noun}{plural_suffix}{wider_stripes_text}"
        )
    }

    /// Returns the current shape and the number of wider stripes as JSON.
    pub fn as_json(&self, map: &ClusterMap) -> Value {
        json!({
            "data_shards": self.current.data_shard_count(),
            "survives_nodes": map.intended_node_tolerance(),
            "wider_stripes": self.wider_stripe_count,
        })
    }
}
