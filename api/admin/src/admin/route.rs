//! Routes of the admin API, and the permission that each requires.

use super::super::response::ApiError;
use super::{ADMIN_PATH_PREFIX, GET_AUDIT_LOG_ACTION, GET_CLUSTER_ACTION, UPDATE_CLUSTER_ACTION};
use hyper::Method;
use tenfour_types::NodeId;

/// An endpoint of the admin API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// The caller's identity and admin permissions.
    WhoAmI,
    /// The OpenAPI description of this API.
    OpenApi,
    ClusterOverview,
    /// This gateway's request counters and latencies since startup.
    TrafficMetrics,
    BucketUsage,
    /// This gateway's recent requests, from its audit log.
    Audit,
    /// Explains whether a user may perform an action.
    ExplainAccess,
    /// The actions that the caller may perform.
    AllowedActions,
    /// The buckets that the caller may use.
    UsableBuckets,
    /// Traffic and capacity over time.
    History,
    /// Metadata replicas and backups.
    ReplicasAndBackups,
    Deployment,
    /// The RDMA endpoints of all gateways.
    Endpoints,
    NodeAction(NodeId, NodeAction),
}

/// An operator action on a storage node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeAction {
    /// Admit the node to the cluster, or cancel its drain.
    Add,
    /// Move all shards off the node.
    Drain,
    /// Replace the node with another.
    Replace,
    /// Remove the node permanently.
    Remove,
    /// Use the node for data placement again, after it was marked *out* (excluded from placement).
    ReturnToService,
}

impl NodeAction {
    fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "add" => Self::Add,
            "drain" => Self::Drain,
            "replace" => Self::Replace,
            "remove" => Self::Remove,
            "return" => Self::ReturnToService,
            _ => return None,
        })
    }
}

impl Route {
    pub fn from_request(method: &Method, path: &str) -> Result<Self, ApiError> {
        let (expected_method, route) = Self::for_path(path).ok_or_else(|| {
            let message = format!(
                "No such endpoint: {path}. See {ADMIN_PATH_PREFIX}v1/openapi.json for the endpoints of \
                 this API."
            );
            ApiError::new("NotFound", 404, message)
        })?;
        if *method == expected_method {
            return Ok(route);
        }
        Err(ApiError::new(
            "MethodNotAllowed",
            405,
            format!("{path} requires {expected_method}, not {method}."),
        ))
    }

    fn for_path(path: &str) -> Option<(Method, Self)> {
        let endpoint_path = path.strip_prefix(ADMIN_PATH_PREFIX)?.strip_prefix("v1/")?;
        let segments: Vec<&str> = endpoint_path.split('/').collect();
        Some(match segments[..] {
            ["whoami"] => (Method::GET, Self::WhoAmI),
            ["openapi.json"] => (Method::GET, Self::OpenApi),
            ["cluster"] => (Method::GET, Self::ClusterOverview),
            ["traffic"] => (Method::GET, Self::TrafficMetrics),
            ["usage"] => (Method::GET, Self::BucketUsage),
            ["audit"] => (Method::GET, Self::Audit),
            ["explain"] => (Method::POST, Self::ExplainAccess),
            ["permissions"] => (Method::GET, Self::AllowedActions),
            ["usable-buckets"] => (Method::GET, Self::UsableBuckets),
            ["history"] => (Method::GET, Self::History),
            ["services"] => (Method::GET, Self::ReplicasAndBackups),
            ["deployment"] => (Method::GET, Self::Deployment),
            ["endpoints"] => (Method::GET, Self::Endpoints),
            ["nodes", node_id, action] => (
                Method::POST,
                Self::NodeAction(
                    NodeId(node_id.parse().ok()?),
                    NodeAction::from_name(action)?,
                ),
            ),
            _ => return None,
        })
    }

    /// Returns the IAM action that the route requires. Routes that only describe the caller or the
    /// API require no action.
    pub fn required_action(self) -> Option<&'static str> {
        match self {
            Self::WhoAmI
            | Self::OpenApi
            | Self::AllowedActions
            | Self::UsableBuckets
            | Self::Endpoints => None,
            Self::ClusterOverview
            | Self::TrafficMetrics
            | Self::BucketUsage
            | Self::ExplainAccess
            | Self::History
            | Self::ReplicasAndBackups
            | Self::Deployment => Some(GET_CLUSTER_ACTION),
            Self::Audit => Some(GET_AUDIT_LOG_ACTION),
            Self::NodeAction(..) => Some(UPDATE_CLUSTER_ACTION),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openapi_description_matches_the_routes() {
        let document = crate::commands::openapi_document(serde_json::Map::new());
        let paths = document["paths"].as_object().unwrap();
        assert_eq!(paths.len(), 18);
        for (path, path_item) in paths {
            let (method, route) = Route::for_path(&path.replace("{node}", "3")).expect(path);
            let operation = &path_item[method.as_str().to_lowercase()];
            assert!(operation.is_object(), "{path}");
            assert_eq!(operation["x-iam-action"].as_str(), route.required_action());
        }
    }

    #[test]
    fn each_route_requires_its_permission() {
        let parse_route =
            |method, path: &str| Route::from_request(&method, &format!("/-/admin/v1/{path}"));
        assert_eq!(
            parse_route(Method::GET, "whoami")
                .unwrap()
                .required_action(),
            None
        );
        assert_eq!(
            parse_route(Method::GET, "audit").unwrap().required_action(),
            Some("tenfour:GetAuditLog")
        );
        for action in ["add", "drain", "replace", "remove", "return"] {
            let node_route = parse_route(Method::POST, &format!("nodes/3/{action}")).unwrap();
            assert!(matches!(node_route, Route::NodeAction(NodeId(3), _)));
            assert_eq!(node_route.required_action(), Some("tenfour:UpdateCluster"));
        }
        for (method, path, expected_error_code) in [
            (Method::GET, "nodes/3/drain", "MethodNotAllowed"),
            (Method::POST, "nodes/three/drain", "NotFound"),
            (Method::POST, "nodes/3/burn", "NotFound"),
            (Method::GET, "", "NotFound"),
            (Method::GET, "cluster/", "NotFound"),
        ] {
            assert_eq!(
                parse_route(method, path).unwrap_err().code(),
                expected_error_code,
                "{path}"
            );
        }
        assert_eq!(
            Route::from_request(&Method::GET, "/-/admin/v2/cluster")
                .unwrap_err()
                .code(),
            "NotFound"
        );
    }
}
