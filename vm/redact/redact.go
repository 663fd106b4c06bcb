package redact

import (
	"cmp"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
)

// Mask replaces a secret. net/url uses the same text.
const Mask = "xxxxx"

// secretPatterns lists the recognized forms of secrets. A password may contain any character, so it
// extends to the last "@" of the URL.
var secretPatterns = []struct {
	needs   string // cheap prefilter: a substring that must be present
	pattern *regexp.Regexp
	with    string
}{
	{"@", regexp.MustCompile(`("[\w:+.-]*://[^\s/:"]*:)(?:[^"\\\n]|\\.)*@`), "${1}" + Mask + "@"}, // a quoted URL may have spaces
	{"@", regexp.MustCompile(`(://[^\s/:]*:)\S*@`), "${1}" + Mask + "@"},
	{"@", regexp.MustCompile(`(\w:/[^\s/:]+:)\S*@`), "${1}" + Mask + "@"},       // a URL cleaned as a file path has lost a slash
	{"@", regexp.MustCompile(`(?i)(https?://?)[^\s/:]+@`), "${1}" + Mask + "@"}, // a URL with a token in place of the user name
	{"@", regexp.MustCompile(`(\bs3:[\w.-]+:)/?[^\s/]\S*@`), "${1}" + Mask + "@"},
	{"@", regexp.MustCompile(`((?:^|[\s"'=])[\w.-]+:)[^\s/:][^\s:]*@([\w\[])`), "${1}" + Mask + "@${2}"}, // user:password@host without a scheme
	// Parse errors of net/url quote a part of the password.
	{"@", regexp.MustCompile(`(invalid (?:port|URL escape) ")(?:[^"\\]|\\.)*`), "${1}" + Mask},
	{"?", regexp.MustCompile(`((?:://|https?:/)[^\s?"]+\?)[^\s"]*[^\s":,;.)]`), "${1}" + Mask}, // the signature of a presigned URL
	{"=", regexp.MustCompile(`(?i)((?:passw(?:or)?d|secret|token|(?:secret|access|api)[_-]?key)=)[^\s",]+`), "${1}" + Mask},
	{"vmctl", regexp.MustCompile(`\b(vmctl_)[A-Z2-7]{26}`), "${1}" + Mask},
	{"vmctl", regexp.MustCompile(`\b(vmctl-)[\w-]*[A-Z][\w-]{60,}`), "${1}" + Mask},
	{"-", regexp.MustCompile(`\b(?:[A-Z2-7]{5}-){4}[A-Z2-7]{5}-[A-Z2-7]\b`), Mask}, // the key of a backup repository
}

// lookalike is the start of rbd:USER@POOL, or of a firewall rule such as tcp:80+443@ADDRESS. Both only look like user:password@host.
var lookalike = regexp.MustCompile(`^\W?(?:rbd:[\w.-]+|(?:tcp|udp):[\d+-]+)@[\w\[]$`)

// Text masks passwords and queries in URLs, assignments such as password=..., and the tokens
// and keys that vmctl issues.
func Text(text string) string {
	for _, form := range secretPatterns {
		if strings.Contains(text, form.needs) {
			text = form.pattern.ReplaceAllStringFunc(text, func(match string) string {
				if lookalike.MatchString(match) {
					return match
				}
				return form.pattern.ReplaceAllString(match, form.with)
			})
		}
	}
	return text
}

// URL masks the secrets of a string that is one URL, even a malformed one.
func URL(address string) string {
	start := 0
	if i := strings.Index(address, "://"); i >= 0 {
		start = i + len("://")
	}
	if at := strings.LastIndex(address, "@"); at > start {
		if colon := strings.Index(address[start:at], ":"); colon >= 0 {
			address = address[:start+colon+1] + Mask + address[at:]
		}
	}
	return Text(address)
}

// minSecretLength is the length below which KnownSecrets does not mask a value, because it would
// match ordinary text.
const minSecretLength = 3

// KnownSecrets masks the given secrets in text, also where %q has escaped them.
func KnownSecrets(text string, secrets []string) string {
	secrets = slices.SortedFunc(slices.Values(secrets), func(a, b string) int { return cmp.Compare(len(b), len(a)) })
	for _, secret := range secrets {
		if len(secret) >= minSecretLength {
			quoted := strconv.Quote(secret)
			text = strings.ReplaceAll(strings.ReplaceAll(text, quoted[1:len(quoted)-1], Mask), secret, Mask)
		}
	}
	return text
}

var secretName = regexp.MustCompile(`(?i)passw|passphrase|secret|token|(^|[_-])key$|^webhook$|^user_data$|^network_config$|^append$|^stdin_base64$`)

// IsSecretName reports whether a field or flag of this name may hold a secret.
func IsSecretName(name string) bool { return secretName.MatchString(name) }

// settingPrefix matches a key up to the start of its value, in YAML or JSON that need not be valid.
var settingPrefix = regexp.MustCompile(`([\w-]+)["']?[ \t]*[:=][\s\x{a0}\x{202f}\x{2009}]*(?:!!\w+ )?["'*&!]?`)

// maxSecrets limits the work that one file can cause.
const maxSecrets = 64

// FindSecrets returns the likely values of secret settings in a YAML or JSON file. Pass them to
// KnownSecrets to clean parser errors, which quote the text they cannot parse.
func FindSecrets(fileContent string) (secrets []string) {
	for line := range strings.Lines(fileContent) {
		if !strings.ContainsAny(line, ":=") || strings.HasPrefix(strings.TrimSpace(line), "#") && utf8.ValidString(line) {
			continue
		}
		for _, m := range settingPrefix.FindAllStringSubmatchIndex(line, maxSecrets*maxSecrets) {
			if !IsSecretName(line[m[2]:m[3]]) {
				continue
			}
			rest := strings.TrimSpace(line[m[1]:])
			secrets = append(secrets, rest)
			for _, terminators := range []string{" ", `"'`, ",}", " ,}\"'"} {
				if i := strings.IndexAny(rest, terminators); i > 0 {
					secrets = append(secrets, rest[:i])
				}
			}
			if len(secrets) >= maxSecrets {
				return secrets
			}
		}
	}
	return secrets
}
