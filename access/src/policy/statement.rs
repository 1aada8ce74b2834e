//! Parsing and matching of policy statements.

use super::arn::ArnPattern;
use super::bigrams::{BigramFilter, PreparedRequest};
use super::condition::Condition;
use super::error::ParseError;
use super::json::Json;
use super::pattern::{Pattern, PatternSyntax};
use super::principals::{PolicyPrincipal, PrincipalMatch, is_exempt, strongest_match};
use crate::Request;

/// The kind of entity that a policy is attached to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PolicyKind {
    /// A user, group, role or session. The policy names no principal.
    Identity,
    /// A bucket. The policy names both principals and resources.
    Resource,
    /// A role. The policy is the role's trust policy, and names no resource.
    Trust,
}

/// A statement element that holds a list, such as `Action`. It matches if any entry matches. A
/// negated element, such as `NotAction`, matches if no entry does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct MatchList<T> {
    pub(super) entries: Box<[T]>,
    pub(super) is_negated: bool,
}

impl<T> MatchList<T> {
    fn matches_with(&self, entry_matches: impl FnMut(&T) -> bool) -> bool {
        self.entries.iter().any(entry_matches) != self.is_negated
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Statement {
    /// Identifies the statement in messages, for example `statement "ReadOnly"`. A statement
    /// without a `Sid` is identified by its position, as in `statement 2`.
    pub(super) label: Box<str>,
    pub(super) sid: Option<Box<str>>,
    pub(super) is_allow: bool,
    /// `None` in identity policies, which apply to the identity that they are attached to.
    pub(super) principals: Option<MatchList<PolicyPrincipal>>,
    /// Action patterns, in lower case. The request's action must be converted to lower case before
    /// matching.
    pub(super) actions: MatchList<Pattern>,
    /// `None` in trust policies, which apply to their role.
    pub(super) resources: Option<MatchList<ArnPattern>>,
    /// Bigrams (pairs of adjacent bytes) that a resource ARN must contain to match this statement.
    /// A request whose resource lacks one of them is ruled out without pattern matching.
    required_resource_bigrams: BigramFilter,
    pub(super) conditions: Box<[Condition]>,
}

impl Statement {
    /// Parses a statement. `statement_number` is its position in the policy, counting from 1.
    pub(super) fn parse(
        json: &Json,
        statement_number: usize,
        kind: PolicyKind,
        supports_variables: bool,
    ) -> Result<Self, ParseError> {
        let Json::Object(elements) = json else {
            return Err(ParseError::new(
                "Syntax errors in policy. A statement must be an object",
            ));
        };
        let unknown_element = elements
            .iter()
            .find(|(name, _)| !ELEMENT_NAMES.contains(&name.as_str()));
        if let Some((name, _)) = unknown_element {
            return Err(ParseError::new(format!("Unknown field {name}")));
        }
        let elements = StatementElements(elements);
        let sid = elements.parse_sid(kind)?;
        let label = sid.as_ref().map_or_else(
            || format!("statement {statement_number}"),
            |sid| format!("statement {sid:?}"),
        );
        let is_allow = match elements.get("Effect") {
            Some(Json::String(effect)) if effect == "Allow" => true,
            Some(Json::String(effect)) if effect == "Deny" => false,
            Some(_) => {
                return Err(ParseError::new("Invalid effect: must be Allow or Deny")
                    .prepend_location("Effect"));
            }
            None => return Err(ParseError::new("Missing required field Effect")),
        };
        let resources = elements.parse_resources(kind, supports_variables)?;
        Ok(Self {
            label: label.into(),
            sid,
            is_allow,
            principals: elements.parse_principals(kind, is_allow)?,
            actions: elements.parse_actions(kind)?,
            required_resource_bigrams: resources
                .as_ref()
                .map_or_else(BigramFilter::default, required_bigrams),
            resources,
            conditions: elements.parse_conditions(supports_variables)?,
        })
    }

    /// Whether the action, resource and conditions match the request. The principal is not checked.
    pub(super) fn applies_ignoring_principal(
        &self,
        prepared_request: &PreparedRequest<'_>,
    ) -> bool {
        let request = &prepared_request.request;
        self.required_resource_bigrams
            .is_subset_of(&prepared_request.resource_bigrams)
            && self
                .actions
                .matches_with(|action_pattern| action_pattern.matches(request.action, request))
            && self.resources.as_ref().is_none_or(|resources| {
                resources.matches_with(|arn_pattern| arn_pattern.matches(request.resource, request))
            })
            && self
                .conditions
                .iter()
                .all(|condition| condition.holds(request, self.is_allow))
    }

    /// Whether the statement's `Action` or `NotAction` element covers `action`.
    pub(super) fn covers_action(&self, action: &str) -> bool {
        self.actions
            .matches_with(|pattern| pattern.matches_action(action))
    }

    /// Returns how the statement matches the requester, if it does.
    pub(super) fn principal_match(&self, request: &Request<'_>) -> Option<PrincipalMatch> {
        match &self.principals {
            None => Some(PrincipalMatch::Direct),
            Some(principals) if principals.is_negated => {
                (!is_exempt(&principals.entries, request.principal))
                    .then_some(PrincipalMatch::Direct)
            }
            Some(principals) => strongest_match(&principals.entries, request.principal),
        }
    }
}

fn required_bigrams(resources: &MatchList<ArnPattern>) -> BigramFilter {
    if resources.is_negated {
        return BigramFilter::default();
    }
    resources
        .entries
        .iter()
        .fold(BigramFilter::ALL, |bigrams, arn_pattern| {
            bigrams.intersection(arn_pattern.bigrams())
        })
}

const ELEMENT_NAMES: [&str; 9] = [
    "Sid",
    "Effect",
    "Principal",
    "NotPrincipal",
    "Action",
    "NotAction",
    "Resource",
    "NotResource",
    "Condition",
];

/// The unparsed elements of a statement.
struct StatementElements<'a>(&'a [(String, Json)]);

impl<'a> StatementElements<'a> {
    fn get(&self, name: &str) -> Option<&'a Json> {
        self.0
            .iter()
            .find(|(element_name, _)| element_name == name)
            .map(|(_, value)| value)
    }

    /// Looks up an element such as `Action` or its negated form `NotAction`. Returns the value and
    /// whether the negated form was found. Fails if both forms are present.
    fn get_plain_or_negated(
        &self,
        name: &'static str,
        negated_name: &'static str,
    ) -> Result<Option<(&'a Json, bool)>, ParseError> {
        match (self.get(name), self.get(negated_name)) {
            (Some(_), Some(_)) => Err(ParseError::new(format!(
                "Syntax errors in policy. {name} and {negated_name} are mutually exclusive"
            ))),
            (Some(element), None) => Ok(Some((element, false))),
            (None, Some(element)) => Ok(Some((element, true))),
            (None, None) => Ok(None),
        }
    }

    fn parse_sid(&self, kind: PolicyKind) -> Result<Option<Box<str>>, ParseError> {
        let Some(sid) = self.get("Sid") else {
            return Ok(None);
        };
        let sid = sid.as_str().ok_or_else(|| {
            ParseError::new("Syntax errors in policy. Expected a string").prepend_location("Sid")
        })?;
        if kind == PolicyKind::Identity && !sid.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            let message = "Statement IDs (SID) must be alpha-numeric. Check that your input satisfies the \
                 regular expression [0-9A-Za-z]*";
            return Err(ParseError::new(message).prepend_location("Sid"));
        }
        Ok((!sid.is_empty()).then(|| sid.into()))
    }

    fn parse_principals(
        &self,
        kind: PolicyKind,
        is_allow: bool,
    ) -> Result<Option<MatchList<PolicyPrincipal>>, ParseError> {
        match (
            self.get_plain_or_negated("Principal", "NotPrincipal")?,
            kind,
        ) {
            (None, PolicyKind::Identity) => Ok(None),
            (Some(_), PolicyKind::Identity) => Err(ParseError::new(
                "Policy document should not specify a principal.",
            )),
            (None, _) => Err(ParseError::new("Missing required field Principal")),
            (Some((_, true)), _) if is_allow => Err(ParseError::new(
                "Invalid principal in policy: NotPrincipal must be used with \"Effect\":\"Deny\"",
            )),
            (Some((_, true)), PolicyKind::Trust) => Err(ParseError::new(
                "AssumeRolepolicy contained an invalid principal: NotPrincipal",
            )),
            (Some((element, is_negated)), _) => {
                let entries = PolicyPrincipal::parse(element).map_err(|error| {
                    error.prepend_location(if is_negated {
                        "NotPrincipal"
                    } else {
                        "Principal"
                    })
                })?;
                Ok(Some(MatchList {
                    entries,
                    is_negated,
                }))
            }
        }
    }

    fn parse_actions(&self, kind: PolicyKind) -> Result<MatchList<Pattern>, ParseError> {
        let element = self.get_plain_or_negated("Action", "NotAction")?;
        let (element, is_negated) =
            element.ok_or_else(|| ParseError::new("Policy statement must contain actions."))?;
        let element_name = if is_negated { "NotAction" } else { "Action" };
        let parse_action = |action: &str| {
            let has_service_prefix = action == "*"
                || action
                    .split_once(':')
                    .is_some_and(|(service, name)| !service.is_empty() && !name.is_empty());
            if !has_service_prefix
                || action.contains(|character: char| !character.is_ascii_graphic())
            {
                let message =
                    "Actions/Conditions must be prefaced by a vendor, e.g., iam, sdb, ec2, etc.";
                return Err(ParseError::new(message));
            }
            if action.matches(':').count() > 1 {
                return Err(ParseError::new(
                    "Actions/Condition can contain only one colon.",
                ));
            }
            let action = action.to_ascii_lowercase();
            if kind == PolicyKind::Trust && !action.starts_with("sts:") {
                return Err(ParseError::new(
                    "AssumeRole policy may only specify STS AssumeRole actions.",
                ));
            }
            Pattern::parse(
                &action,
                PatternSyntax {
                    supports_wildcards: true,
                    supports_variables: false,
                },
            )
        };
        let entries = parse_list(
            element,
            "Policy statement must contain actions.",
            parse_action,
        )
        .map_err(|error| error.prepend_location(element_name))?;
        Ok(MatchList {
            entries,
            is_negated,
        })
    }

    fn parse_resources(
        &self,
        kind: PolicyKind,
        supports_variables: bool,
    ) -> Result<Option<MatchList<ArnPattern>>, ParseError> {
        let (element, is_negated) =
            match (self.get_plain_or_negated("Resource", "NotResource")?, kind) {
                (None, PolicyKind::Trust) => return Ok(None),
                (Some(_), PolicyKind::Trust) => {
                    return Err(ParseError::new("Has prohibited field Resource"));
                }
                (None, _) => {
                    return Err(ParseError::new("Policy statement must contain resources."));
                }
                (Some(element), _) => element,
            };
        let element_name = if is_negated {
            "NotResource"
        } else {
            "Resource"
        };
        let parse_resource =
            |text: &str| ArnPattern::parse(text, supports_variables)?.check_variable_position(text);
        let entries = parse_list(
            element,
            "Policy statement must contain resources.",
            parse_resource,
        )
        .map_err(|error| error.prepend_location(element_name))?;
        Ok(Some(MatchList {
            entries,
            is_negated,
        }))
    }

    fn parse_conditions(&self, supports_variables: bool) -> Result<Box<[Condition]>, ParseError> {
        let operator_blocks = match self.get("Condition") {
            None => return Ok(Box::default()),
            Some(Json::Object(operator_blocks)) => operator_blocks,
            Some(_) => {
                return Err(ParseError::new(
                    "Syntax errors in policy. Condition must be an object",
                )
                .prepend_location("Condition"));
            }
        };
        let mut all_conditions = Vec::new();
        for (operator_name, values_by_key) in operator_blocks {
            let parse_result =
                Condition::parse_operator_block(operator_name, values_by_key, supports_variables);
            all_conditions.extend(parse_result.map_err(|error| {
                error
                    .prepend_location(operator_name)
                    .prepend_location("Condition")
            })?);
        }
        Ok(all_conditions.into())
    }
}

fn parse_list<T>(
    element: &Json,
    empty_list_message: &str,
    parse_entry: impl Fn(&str) -> Result<T, ParseError>,
) -> Result<Box<[T]>, ParseError> {
    let strings = element.as_strings().ok_or_else(|| {
        ParseError::new("Syntax errors in policy. Expected a string or a list of strings")
    })?;
    if strings.is_empty() {
        return Err(ParseError::new(empty_list_message));
    }
    strings.into_iter().map(parse_entry).collect()
}
