package audit

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"go.yaml.in/yaml/v4"

	"vmctl/node/api"
	"vmctl/vm/cloudinit"
	"vmctl/vm/parse"
	"vmctl/vm/redact"
)

// Limits on the client-supplied text in an event, in characters, and on the YAML that is parsed to
// produce the event.
const (
	maxNameLen    = 64
	maxValueLen   = 200
	maxReasonLen  = 400
	maxChangesLen = 1500
	maxYAMLBytes  = 128 << 10
	maxFields     = 256
)

// sanitize converts client-supplied text to a single line without secrets or control characters,
// truncated to limit characters.
func sanitize(s string, limit int) string {
	const maxRedactBytes = 8 << 10
	if len(s) > maxRedactBytes { // omit such long text entirely: cutting it could split a secret, which redaction would then miss
		return fmt.Sprintf("(%d bytes)", len(s))
	}
	s = strings.Map(func(r rune) rune {
		switch {
		case unicode.IsSpace(r):
			return ' '
		case !unicode.IsPrint(r):
			return unicode.ReplacementChar
		}
		return r
	}, redact.Text(s))
	if runes := []rune(s); len(runes) > limit {
		return string(runes[:limit]) + "..."
	}
	return s
}

// field is one scalar value of a request, with a path such as disks.0.size.
type field struct {
	path, value string
	secret      bool
}

// arguments holds the flattened query parameters and body of a request.
type arguments struct {
	// known holds the field names that the API call defines. Other fields are not logged, because a
	// mistyped name would keep a secret from being recognized.
	known      map[string]bool
	fields     []field
	forced     bool
	incomplete bool // some of the request was skipped, such as unknown fields or an oversized body
	unreadable bool
}

func parseArguments(known map[string]bool, query url.Values, body []byte) *arguments {
	a := &arguments{known: known}
	for _, name := range slices.Sorted(maps.Keys(query)) {
		if known[name] {
			a.fields = append(a.fields, field{name, query.Get(name), redact.IsSecretName(name)})
		}
	}
	// Decode force and confirm_peer_off, which override safety checks, with encoding/json as the
	// API handlers do. A client then cannot hide them from the audit log with an unusual spelling
	// or an oversized body.
	var overrides struct {
		Force          bool
		ConfirmPeerOff bool `json:"confirm_peer_off"`
	}
	_ = json.Unmarshal(body, &overrides) // fails for a YAML guest spec, but those calls pass force in the URL query
	a.forced = known["force"] && (overrides.Force || query.Get("force") == "true") || known["confirm_peer_off"] && overrides.ConfirmPeerOff
	a.addBody(body)
	return a
}

func (a *arguments) addBody(body []byte) {
	body, err := parse.NormalizeText(body)
	if err != nil {
		a.incomplete, a.unreadable = true, true
		return
	}

	var compact bytes.Buffer
	if json.Compact(&compact, body) == nil {
		body = compact.Bytes()
	}
	if len(body) > maxYAMLBytes {
		a.incomplete, a.unreadable = true, true
		return
	}
	document, err := parse.OnlyDocument(body)
	if err == nil {
		a.add("", document.Root(), false)
	} else if !errors.Is(err, parse.ErrEmpty) {
		a.incomplete, a.unreadable = true, true
	}
}

// add flattens a YAML node into fields.
func (a *arguments) add(path string, node *yaml.Node, secret bool) {
	childPath := func(name string) string { return strings.TrimPrefix(path+"."+name, ".") }
	switch {
	case len(a.fields) >= maxFields || len(path) > maxNameLen:
		a.incomplete = true
	case node.Kind == yaml.MappingNode:
		for i := 0; i+1 < len(node.Content); i += 2 {
			if name := strings.ToLower(node.Content[i].Value); a.known[name] {
				a.add(childPath(name), node.Content[i+1], secret || redact.IsSecretName(name))
			} else {
				a.incomplete = true
			}
		}
	case node.Kind == yaml.SequenceNode && len(node.Content) > 0:
		for i, item := range node.Content {
			a.add(childPath(strconv.Itoa(i)), item, secret)
		}
	case path != "":
		a.fields = append(a.fields, field{path, node.Value, secret || isMisplacedSecret(path, node.Value)})
	}
}

// isMisplacedSecret recognizes a private key that is given as a public one, and user data that is given as the whole of cloud_init.
func isMisplacedSecret(path, value string) bool {
	return path == "cloud_init" || strings.Contains(path, "ssh_keys") && cloudinit.CheckSSHKey(strings.TrimSpace(value)) != nil
}

func (a *arguments) get(path string) string {
	for _, f := range slices.Backward(a.fields) { // search backward, because the last of duplicate fields wins
		if f.path == path {
			return f.value
		}
	}
	return ""
}

// loggedReason returns the reason of a failure without the request's secrets. A refusal of the input may quote any part
// of one, which no mask would find, so only the caller gets it.
func (a *arguments) loggedReason(failure *api.Error) string {
	if failure.Code == api.Usage && (a.unreadable || strings.Join(a.secrets(), "") != "") {
		return "the input is invalid, and the reason is not logged because it may quote a secret"
	}
	return sanitize(redact.KnownSecrets(failure.Message, a.secrets()), maxReasonLen)
}

func (a *arguments) secrets() (values []string) {
	for _, f := range a.fields {
		if f.secret {
			values = append(values, f.value)
		}
	}
	return values
}

// describe formats the request's fields for an audit event. For a change to a guest, before holds
// the old spec: describe then shows the previous values and omits unchanged fields.
func (a *arguments) describe(before *arguments) string {
	var list []string
	for _, f := range a.fields {
		empty := f.value == "" || f.value == "0" || f.value == "false" || f.value == "null"
		switch {
		case f.path == "force":
		case before == nil && empty && f.path != "on": // clients also send unset options, so omit empty values; but on=false turns a setting off
		case f.secret:
			list = append(list, f.path+"="+redact.Mask)
		case before == nil:
			shown := inCommandWords(f)
			list = append(list, shown.path+"="+quote(shown.value))
		case before.get(f.path) == "":
			list = append(list, f.path+"="+quote(f.value))
		case before.get(f.path) != f.value:
			list = append(list, f.path+"="+quote(f.value)+" (was "+quote(before.get(f.path))+")")
		}
	}
	if before != nil {
		list = append(list, a.removedItems(before)...)
	}
	described := []rune(strings.Join(list, " "))
	if a.incomplete || len(described) > maxChangesLen {
		return strings.TrimSpace(string(described[:min(len(described), maxChangesLen)]) + " ...")
	}
	return string(described)
}

// listItem matches the path of a field inside a list, and captures the path of the list.
var listItem = regexp.MustCompile(`^(.*?)\.\d+(?:\.|$)`)

// removedItems describes the list entries, such as disks or NICs, that this request removes from a
// guest. before holds the guest's old spec. A request that contains a list replaces that list
// entirely.
func (a *arguments) removedItems(before *arguments) (list []string) {
	for _, old := range before.fields {
		m := listItem.FindStringSubmatch(old.path)
		replaced := m != nil && slices.ContainsFunc(a.fields, func(f field) bool { return f.path == m[1] || strings.HasPrefix(f.path, m[1]+".") })
		if replaced && !old.secret && old.value != "" && a.get(old.path) == "" && !a.keepsOmitted(old.path) {
			list = append(list, old.path+`="" (was `+quote(old.value)+")")
		}
	}
	return list
}

// inheritedNICField matches the fields that a NIC keeps, or gets by itself, if a request omits them.
var inheritedNICField = regexp.MustCompile(`^(nics\.\d+\.)(type|bridge|mac|slot|removable|filter|trunk|dhcp_server|any_address|host_access)$`)

// keepsOmitted reports whether a field that the request omits is not removed by that.
func (a *arguments) keepsOmitted(path string) bool {
	m := inheritedNICField.FindStringSubmatch(path)
	if m == nil {
		return false
	}

	nic, name := m[1], m[2]
	if name == "bridge" {
		return a.get(nic+"network") != ""
	}
	return slices.ContainsFunc(a.fields, func(f field) bool { return strings.HasPrefix(f.path, nic) })
}

// quote sanitizes a value and quotes it if necessary, so that it cannot be mistaken for additional
// fields.
func quote(value string) string {
	if strings.Contains(value, "://") {
		value = redact.URL(value)
	}
	if value = sanitize(value, maxValueLen); value == "" || strings.ContainsAny(value, ` "`) {
		return strconv.Quote(value)
	}
	return value
}
