package fence

import (
	"encoding/base64"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"unicode/utf8"

	"vmctl/vm/parse"
)

const maxSecretSize = 4096 // in bytes

// readSecret reads a secret from path, which must be a regular file with a single line that only
// its owner can access.
func readSecret(path string) (string, error) {
	data, err := parse.ReadSecretFile(path)
	if err != nil {
		return "", fmt.Errorf("read a secret: %w", err)
	}

	secret := string(data)
	if err := checkOptionValue(secret); err != nil {
		return "", fmt.Errorf("read a secret: %s: %w", path, err)
	}
	if len(data) > maxSecretSize || !utf8.ValidString(secret) {
		return "", fmt.Errorf("read a secret: %s: %w", path, errors.New("not a text of 4096 bytes at most"))
	}
	return secret, nil
}

// readSecrets returns all secrets, keyed by option name.
func (d Device) readSecrets() (map[string]string, error) {
	secrets := map[string]string{}
	for _, name := range sortedKeys(d.SecretFiles) {
		secret, err := readSecret(d.SecretFiles[name])
		if err != nil {
			return nil, err
		}
		secrets[name] = secret
	}
	return secrets, nil
}

// redactor removes secrets from text that is logged.
type redactor struct {
	forms   []string // all encodings of the secrets, longest first
	longest int
}

func newRedactor(secrets []string) redactor {
	var r redactor
	for _, s := range secrets {
		// Collect every encoding in which a fence agent may print the secret: verbatim, in a URL,
		// in an HTTP header, or quoted by Python or a shell.
		r.forms = append(r.forms, s, url.QueryEscape(s), url.PathEscape(s), base64.StdEncoding.EncodeToString([]byte(s)),
			strings.ReplaceAll(s, `\`, `\\`), strings.ReplaceAll(strings.ReplaceAll(s, `\`, `\\`), `'`, `\'`), strings.ReplaceAll(s, `'`, `'"'"'`))
	}
	slices.SortFunc(r.forms, func(a, b string) int { return len(b) - len(a) })
	r.forms = slices.Compact(r.forms)
	if len(r.forms) > 0 {
		r.longest = len(r.forms[0])
	}
	return r
}

// clean removes the secrets from text. If the text was truncated, clean also drops its tail, which
// may be the beginning of a secret.
func (r redactor) clean(text string, truncated bool) string {
	for _, form := range r.forms {
		text = strings.ReplaceAll(text, form, "***")
	}
	if truncated && r.longest > 0 {
		text = text[:max(0, len(text)-r.longest+1)]
	}
	return strings.TrimSpace(strings.ToValidUTF8(text, "?"))
}

// abbreviate collapses text to one line and truncates it to maxLen bytes, for a log or an error.
func abbreviate(text string, maxLen int) string {
	text = strings.Join(strings.Fields(text), " ")
	if len(text) > maxLen {
		text = strings.ToValidUTF8(text[:maxLen], "") + "..."
	}
	return text
}
