//! One statement of a policy.

use super::arn::Arn;
use super::bigrams::{Bigrams, Question};
use super::condition::Condition;
use super::error::Fault;
use super::json::Json;
use super::pattern::{Pattern, Syntax};
use super::who::{Naming, Who, leaves_out, naming};
use crate::Request;

/// What a policy is attached to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// A user, a group, a role or a session: it names no principal.
    Identity,
    /// A bucket.
    Resource,
    /// A role, of which it says who may assume it: it names no resource.
    Trust,
}

/// A list of which one has to match, or none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Among<T> {
    pub(super) list: Box<[T]>,
    pub(super) is_negated: bool,
}

impl<T> Among<T> {
    fn has(&self, matches: impl FnMut(&T) -> bool) -> bool {
        self.list.iter().any(matches) != self.is_negated
    }
}

/// One statement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Statement {
    /// `statement "ReadOnly"`, or by its place: `statement 2`.
    pub(super) label: Box<str>,
    pub(super) sid: Option<Box<str>>,
    pub(super) allows: bool,
    /// `None`: who has the policy.
    pub(super) who: Option<Among<Who>>,
    /// In lower case, as the request's has to be.
    pub(super) actions: Among<Pattern>,
    /// `None`: what the policy is attached to.
    pub(super) resources: Option<Among<Arn>>,
    /// What stands in every resource that it is about.
    in_resources: Bigrams,
    pub(super) conditions: Box<[Condition]>,
}

impl Statement {
    /// Reads the statement at this place, counted from 1.
    pub(super) fn read(json: &Json, place: usize, kind: Kind, has_variables: bool) -> Result<Self, Fault> {
        let Json::Object(elements) = json else {
            return Err(Fault::new("Syntax errors in policy. A statement is an object"));
        };
        let unknown = elements.iter().find(|(name, _)| !ELEMENTS.contains(&name.as_str()));
        if let Some((name, _)) = unknown {
            return Err(Fault::new(format!("Unknown field {name}")));
        }
        let elements = Elements(elements);
        let sid = elements.sid(kind)?;
        let label =
            sid.as_ref().map_or_else(|| format!("statement {place}"), |sid| format!("statement {sid:?}"));
        let allows = match elements.get("Effect") {
            Some(Json::Text(effect)) if effect == "Allow" => true,
            Some(Json::Text(effect)) if effect == "Deny" => false,
            Some(_) => return Err(Fault::new("Invalid effect: it is Allow or Deny").at("Effect")),
            None => return Err(Fault::new("Missing required field Effect")),
        };
        let resources = elements.resources(kind, has_variables)?;
        Ok(Self {
            label: label.into(),
            sid,
            allows,
            who: elements.who(kind, allows)?,
            actions: elements.actions(kind)?,
            in_resources: resources.as_ref().map_or_else(Bigrams::default, in_all),
            resources,
            conditions: elements.conditions(has_variables)?,
        })
    }

    /// Whether it is about this request; who asks aside.
    pub(super) fn covers(&self, question: &Question<'_>) -> bool {
        let request = &question.request;
        self.in_resources.may_be_in(&question.resource)
            && self.actions.has(|action| action.matches(request.action, request))
            && self.resources.as_ref().is_none_or(|all| all.has(|arn| arn.matches(request.resource, request)))
            && self.conditions.iter().all(|condition| condition.holds(request, self.allows))
    }

    /// Whether its `Action` or `NotAction` element covers an action.
    pub(super) fn has_action(&self, action: &str) -> bool {
        self.actions.has(|pattern| pattern.matches_action(action))
    }

    /// How it names who asks, if it does.
    pub(super) fn naming(&self, request: &Request<'_>) -> Option<Naming> {
        match &self.who {
            None => Some(Naming::Directly),
            Some(who) if who.is_negated => {
                (!leaves_out(&who.list, request.principal)).then_some(Naming::Directly)
            }
            Some(who) => naming(&who.list, request.principal),
        }
    }
}

fn in_all(resources: &Among<Arn>) -> Bigrams {
    if resources.is_negated {
        return Bigrams::default();
    }
    resources.list.iter().fold(Bigrams::ALL, |common, arn| common.common(arn.bigrams()))
}

const ELEMENTS: [&str; 9] = [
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

/// The elements of a statement, as they were written.
struct Elements<'a>(&'a [(String, Json)]);

impl<'a> Elements<'a> {
    fn get(&self, name: &str) -> Option<&'a Json> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value)
    }

    /// An element, or its opposite, and whether it is that; not both.
    fn either(&self, name: &'static str, opposite: &'static str) -> Result<Option<(&'a Json, bool)>, Fault> {
        match (self.get(name), self.get(opposite)) {
            (Some(_), Some(_)) => {
                Err(Fault::new(format!("Syntax errors in policy. {name} and {opposite} exclude each other")))
            }
            (Some(element), None) => Ok(Some((element, false))),
            (None, Some(element)) => Ok(Some((element, true))),
            (None, None) => Ok(None),
        }
    }

    fn sid(&self, kind: Kind) -> Result<Option<Box<str>>, Fault> {
        let Some(sid) = self.get("Sid") else { return Ok(None) };
        let sid =
            sid.text().ok_or_else(|| Fault::new("Syntax errors in policy. A text is wanted").at("Sid"))?;
        if kind == Kind::Identity && !sid.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            let text = "Statement IDs (SID) must be alpha-numeric. Check that your input satisfies the regular expression [0-9A-Za-z]*";
            return Err(Fault::new(text).at("Sid"));
        }
        Ok((!sid.is_empty()).then(|| sid.into()))
    }

    fn who(&self, kind: Kind, allows: bool) -> Result<Option<Among<Who>>, Fault> {
        match (self.either("Principal", "NotPrincipal")?, kind) {
            (None, Kind::Identity) => Ok(None),
            (Some(_), Kind::Identity) => Err(Fault::new("Policy document should not specify a principal.")),
            (None, _) => Err(Fault::new("Missing required field Principal")),
            (Some((_, true)), _) if allows => Err(Fault::new(
                "Invalid principal in policy: NotPrincipal must be used with \"Effect\":\"Deny\"",
            )),
            (Some((_, true)), Kind::Trust) => {
                Err(Fault::new("AssumeRolepolicy contained an invalid principal: NotPrincipal"))
            }
            (Some((element, is_negated)), _) => {
                let list = Who::read(element)
                    .map_err(|fault| fault.at(if is_negated { "NotPrincipal" } else { "Principal" }))?;
                Ok(Some(Among { list, is_negated }))
            }
        }
    }

    fn actions(&self, kind: Kind) -> Result<Among<Pattern>, Fault> {
        let element = self.either("Action", "NotAction")?;
        let (element, is_negated) =
            element.ok_or_else(|| Fault::new("Policy statement must contain actions."))?;
        let name = if is_negated { "NotAction" } else { "Action" };
        let read = |action: &str| {
            let is_named = action == "*"
                || action
                    .split_once(':')
                    .is_some_and(|(vendor, name)| !vendor.is_empty() && !name.is_empty());
            if !is_named || action.contains(|character: char| !character.is_ascii_graphic()) {
                let text = "Actions/Conditions must be prefaced by a vendor, e.g., iam, sdb, ec2, etc.";
                return Err(Fault::new(text));
            }
            if action.matches(':').count() > 1 {
                return Err(Fault::new("Actions/Condition can contain only one colon."));
            }
            let action = action.to_ascii_lowercase();
            if kind == Kind::Trust && !action.starts_with("sts:") {
                return Err(Fault::new("AssumeRole policy may only specify STS AssumeRole actions."));
            }
            Pattern::read(&action, Syntax { has_wildcards: true, has_variables: false })
        };
        let list =
            list(element, "Policy statement must contain actions.", read).map_err(|fault| fault.at(name))?;
        Ok(Among { list, is_negated })
    }

    fn resources(&self, kind: Kind, has_variables: bool) -> Result<Option<Among<Arn>>, Fault> {
        let (element, is_negated) = match (self.either("Resource", "NotResource")?, kind) {
            (None, Kind::Trust) => return Ok(None),
            (Some(_), Kind::Trust) => return Err(Fault::new("Has prohibited field Resource")),
            (None, _) => return Err(Fault::new("Policy statement must contain resources.")),
            (Some(element), _) => element,
        };
        let name = if is_negated { "NotResource" } else { "Resource" };
        let read = |text: &str| Arn::read(text, has_variables)?.with_fixed_place(text);
        let list = list(element, "Policy statement must contain resources.", read)
            .map_err(|fault| fault.at(name))?;
        Ok(Some(Among { list, is_negated }))
    }

    fn conditions(&self, has_variables: bool) -> Result<Box<[Condition]>, Fault> {
        let operators = match self.get("Condition") {
            None => return Ok(Box::default()),
            Some(Json::Object(operators)) => operators,
            Some(_) => {
                return Err(Fault::new("Syntax errors in policy. Conditions are an object").at("Condition"));
            }
        };
        let mut all = Vec::new();
        for (operator, keys) in operators {
            let conditions = Condition::read_all(operator, keys, has_variables);
            all.extend(conditions.map_err(|fault| fault.at(operator).at("Condition"))?);
        }
        Ok(all.into())
    }
}

fn list<T>(
    element: &Json,
    missing: &str,
    read: impl Fn(&str) -> Result<T, Fault>,
) -> Result<Box<[T]>, Fault> {
    let texts = element
        .texts()
        .ok_or_else(|| Fault::new("Syntax errors in policy. A text or a list of texts is wanted"))?;
    if texts.is_empty() {
        return Err(Fault::new(missing));
    }
    texts.into_iter().map(read).collect()
}
