//! Compiles the regular expression of a path or a permission with the meaning that it has in
//! MediaMTX, which uses Go's syntax.
//!
//! Rust's syntax is close to Go's, but each accepts expressions that the other refuses or reads
//! differently, such as `\Qa\E`, `(?x)`, `a**` and `\<`. The expression is therefore translated
//! piece by piece, and refused if any piece is unknown. The result is exact only for ASCII text,
//! which stream names are.

pub use regex_lite::Regex;

/// Go's limit for a counted repetition, and for the product of nested ones.
const MAX_REPETITIONS: u32 = 1000;

const POSIX_CLASSES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct",
    "space", "upper", "word", "xdigit",
];

/// Returns `None` if Go refuses the expression, or if it uses rare syntax such as octal escapes or
/// Unicode scripts.
pub fn compile(pattern: &str) -> Option<Regex> {
    Regex::new(&Translator { rest: pattern }.translate()?).ok()
}

/// Checks the name of a path or the stream of a permission, in which `~` starts an expression.
///
/// # Errors
/// Fails if [`compile`] refuses the expression.
pub fn check(name: &str) -> Result<(), String> {
    match name.strip_prefix('~').map(compile) {
        Some(None) => Err(format!(
            "{name} is not a regular expression in Go's syntax, or it uses an octal escape or a \
             rare Unicode class; list the characters instead, as in [a-z]"
        )),
        _ => Ok(()),
    }
}

/// Returns a spelling of a permission's expression that agents of all releases accept.
pub fn portable(pattern: &str) -> Option<String> {
    let regex = Regex::new(pattern).ok().or_else(|| compile(pattern))?;
    Some(regex.as_str().to_owned())
}

struct Translator<'a> {
    rest: &'a str,
}

impl<'a> Translator<'a> {
    fn translate(mut self) -> Option<String> {
        let mut output = String::new();
        // The largest product of repetition counts in each open group.
        let mut groups = vec![1];

        // The same for the previous piece, or `None` if that piece cannot be repeated.
        let mut operand: Option<u32> = None;

        while !self.rest.is_empty() {
            let start = self.rest;
            if let Some(count) = self.repetition() {
                let total = operand
                    .take()?
                    .checked_mul(count.max(1))
                    .filter(|total| *total <= MAX_REPETITIONS)?;
                groups
                    .iter_mut()
                    .for_each(|largest| *largest = total.max(*largest));
                output += self.since(start);
            } else if self.eat("(") {
                let opening = self.group_opening()?;
                if !opening.ends_with(')') {
                    groups.push(1);
                }
                output += &opening;
                operand = None;
            } else if self.eat(")") {
                output.push(')');
                operand = groups.pop();
            } else if self.eat("|") {
                output.push('|');
                operand = None;
            } else {
                let atom = self.atom()?;
                operand = (!atom.is_empty()).then_some(1);
                output += &atom;
            }
        }

        Some(output)
    }

    /// Reads a repetition operator and returns its highest explicit count. A brace that starts none
    /// is a literal.
    fn repetition(&mut self) -> Option<u32> {
        let number = |text: &str| {
            let is_plain = text == "0"
                || text.starts_with(|c| c != '0') && text.bytes().all(|c| c.is_ascii_digit());
            is_plain.then(|| text.parse().unwrap_or(u32::MAX))
        };
        let mut count = 1;
        if self.eat_any(&["*", "+", "?"]).is_none() {
            let (counts, rest) = self.rest.strip_prefix('{')?.split_once('}')?;
            count = match counts.split_once(',').unwrap_or((counts, "")) {
                (min, "") => number(min)?,
                (min, max) => number(min)?.max(number(max)?),
            };
            self.rest = rest;
        }

        self.eat("?");
        Some(count)
    }

    /// Reads the name or the flags after an opening parenthesis.
    fn group_opening(&mut self) -> Option<String> {
        if self.eat_any(&["?P<", "?<"]).is_some() {
            let name = self.until(">")?;
            let is_valid =
                !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_');
            return is_valid.then(|| "(".to_owned());
        }
        if !self.eat("?") {
            return Some("(".to_owned());
        }

        let start = self.rest;
        self.rest = start.trim_start_matches(['i', 'm', 's', 'U', '-']);
        self.eat_any(&[":", ")"])?;
        Some(format!("(?{}", self.since(start)))
    }

    fn atom(&mut self) -> Option<String> {
        if let Some(same) = self.eat_any(&[".", "^", "$", r"\A", r"\z", r"\b", r"\B"]) {
            Some(format!("(?:{same})"))
        } else if self.eat(r"\Q") {
            let quoted = self
                .until(r"\E")
                .unwrap_or_else(|| std::mem::take(&mut self.rest));
            quoted.chars().map(literal).collect()
        } else if self.eat("[") {
            self.bracketed_class()
        } else if let Some(class) = self.escaped_class() {
            Some(format!("[{class}]"))
        } else {
            self.character()
        }
    }

    fn bracketed_class(&mut self) -> Option<String> {
        let negation = self.eat_any(&["^"]).unwrap_or_default();
        let mut items = String::new();
        // A bracket in the first position is a literal.
        while items.is_empty() || !self.eat("]") {
            if self.eat("[:") {
                items += &format!(
                    "[:{}:]",
                    self.until(":]").filter(
                        |name| POSIX_CLASSES.contains(&name.strip_prefix('^').unwrap_or(name))
                    )?
                );
            } else if let Some(class) = self.escaped_class() {
                items += class;
            } else {
                items += &self.character()?;
                if !self.rest.starts_with("-]") && self.eat("-") {
                    items += &format!("-{}", self.character()?);
                }
            }
        }

        Some(format!("[{negation}{items}]"))
    }

    /// Reads a class such as `\d`, and returns it in a form that is valid between brackets.
    fn escaped_class(&mut self) -> Option<&'static str> {
        self.eat_any(&[r"\d", r"\D", r"\s", r"\S", r"\w", r"\W"])
            .or_else(|| {
                self.eat_any(&[r"\pL", r"\p{L}", r"\p{Latin}"])
                    .and(Some("A-Za-z"))
            })
            .or_else(|| self.eat_any(&[r"\PL", r"\P{L}"]).and(Some("[:^alpha:]")))
            .or_else(|| self.eat_any(&[r"\PN", r"\P{N}"]).and(Some(r"\D")))
            .or_else(|| self.eat_any(&[r"\p{Lu}"]).and(Some("A-Z")))
            .or_else(|| self.eat_any(&[r"\p{Ll}"]).and(Some("a-z")))
            .or_else(|| {
                self.eat_any(&[r"\pN", r"\p{N}", r"\p{Nd}"])
                    .and(Some("0-9"))
            })
    }

    /// Reads one literal character, which may be escaped.
    fn character(&mut self) -> Option<String> {
        if let Some(same) = self.eat_any(&[r"\a", r"\f", r"\n", r"\r", r"\t", r"\v"]) {
            return Some(same.to_owned());
        }
        if self.eat(r"\x") {
            let digits = if self.eat("{") {
                self.until("}")?.to_owned()
            } else {
                String::from_iter([self.next()?, self.next()?])
            };
            let code = u32::from_str_radix(&digits, 16)
                .ok()
                .filter(|_| !digits.starts_with('+'))?;
            return literal(char::from_u32(code)?);
        }

        match self.next()? {
            '\\' => literal(
                self.next()
                    .filter(|c| c.is_ascii() && !c.is_ascii_alphanumeric())?,
            ),
            plain => literal(plain),
        }
    }

    fn next(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn eat(&mut self, prefix: &str) -> bool {
        self.rest
            .strip_prefix(prefix)
            .map(|rest| self.rest = rest)
            .is_some()
    }

    fn eat_any(&mut self, prefixes: &[&'static str]) -> Option<&'static str> {
        prefixes.iter().copied().find(|prefix| self.eat(prefix))
    }

    fn until(&mut self, end: &str) -> Option<&'a str> {
        let (before, rest) = self.rest.split_once(end)?;
        self.rest = rest;
        Some(before)
    }

    fn since(&self, start: &'a str) -> &'a str {
        &start[..start.len() - self.rest.len()]
    }
}

/// Escapes a character. The long s and the Kelvin sign are refused, because only Go folds them to
/// ASCII letters.
fn literal(character: char) -> Option<String> {
    match character {
        '\u{17f}' | '\u{212a}' => None,
        _ if character.is_ascii_alphanumeric() => Some(character.into()),
        _ => Some(format!(r"\x{{{:x}}}", u32::from(character))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str) -> Option<bool> {
        compile(pattern).map(|regex| regex.is_match("site/cam-1"))
    }

    #[test]
    fn expressions_match_as_in_go() {
        for pattern in [
            "",
            r"^site/cam-\d+?$",
            r"^\Qsite/cam-1\E$",
            r"^site\/[\w-.]{1,5}\z",
            r"(?i)^(?P<1st>SITE|hall)/[^/]+$",
            r"^\p{L}+\x2f[][:lower:]]{3}[_-]\pN",
            r"[a&&c]am|{",
            "^[[:^digit:]]+1",
        ] {
            assert_eq!(matches(pattern), Some(true), "{pattern}");
        }

        for pattern in [
            r"^cam",
            r"\Qcam.1",
            r"\<site",
            r"\b{start}site",
            r"m{01}",
            r"m{ 1 }",
            r"m{,1}",
        ] {
            assert_eq!(matches(pattern), Some(false), "{pattern}");
        }
    }

    #[test]
    fn expressions_that_go_refuses_are_refused() {
        for pattern in [
            "(?x) site",
            "(?u)site",
            ".**",
            ".*+",
            "s{1}{1}",
            ".{0,1001}",
            "(.{0,40}){0,40}",
            r"\u0073",
            "(?P<a.b>s)",
            "[[:site:]]",
            "*",
            "(",
            ")",
            "[s",
            "\\",
        ] {
            assert_eq!(matches(pattern), None, "{pattern}");
        }
    }
}
