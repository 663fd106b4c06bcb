package audit

import (
	"strings"
	"unicode"

	"vmctl/node/api"
)

// TopicOf reports whether an event belongs to the audit log. Events that repeat each other have the same topic. A client that
// is refused cannot choose it.
func TopicOf(e api.Event) (topic string, isAudit bool) {
	switch e.Kind {
	case EventCallRequested:
		return strings.Join([]string{e.Detail["user"], e.Detail["method"], routeOf(e.Detail["path"]), withoutDigits(e.VM)}, " "), true
	case EventCallRefused, EventCallFailed, LoginFailed, EventOmittedSummary, "login", "login-locked", "login-revoked", "account-changed", "console-changed":
		return e.Kind, true
	}
	return "", false
}

// routeOf leaves out most of the names in a path, such as those of snapshots.
func routeOf(path string) string {
	steps := strings.Split(path, "/")
	const version, collection, verb = 1, 2, 4 // as in /v1/vms/web/stop
	switch {
	case len(steps) > verb:
		return steps[collection] + "/" + withoutDigits(steps[verb])
	case len(steps) > collection:
		return steps[collection]
	}
	return strings.Join(steps[min(version, len(steps)):], "/")
}

func withoutDigits(text string) string {
	return strings.Join(strings.FieldsFunc(text, unicode.IsDigit), "")
}
