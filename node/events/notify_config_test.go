package events

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.yaml.in/yaml/v4"
)

// parseConfig strictly decodes targets from a single YAML document and validates them.
func parseConfig(data []byte) (NotifyConfig, error) {
	var c NotifyConfig
	decoder := yaml.NewDecoder(bytes.NewReader(data))
	decoder.KnownFields(true)
	if err := decoder.Decode(&c); err != nil && !errors.Is(err, io.EOF) {
		return nil, fmt.Errorf("read notify: %w", err)
	}
	if err := decoder.Decode(new(yaml.Node)); !errors.Is(err, io.EOF) {
		return nil, errors.New("read notify: more than one document")
	}
	return c, c.Check()
}

func TestParseConfig(t *testing.T) {
	c, err := parseConfig([]byte("- {webhook: 'https://example.com/x', secret_file: /s, ca_file: /c, timeout: 5s}\n" +
		"- exec: /usr/local/bin/page\n- syslog: true\n"))
	if err != nil || len(c) != 3 || c[0].Timeout != 5*time.Second || c[1].timeout() != defaultTimeout || !c[2].Syslog {
		t.Errorf("got %+v, %v", c, err)
	}
	if c, err := parseConfig(nil); err != nil || len(c) != 0 {
		t.Errorf("nothing: %+v, %v", c, err)
	}
	for text, wantErr := range map[string]string{
		"- {webhok: x}":                 "webhok",
		"- {}":                          "give exactly one of",
		"- {syslog: false}":             "give exactly one of",
		"- {syslog: true, exec: /x}":    "give exactly one of",
		"- syslog: maybe":               "line 1",
		"- exec: page":                  "absolute path",
		"- {exec: /x, secret_file: /s}": "only with a webhook",
		"- {webhook: 'https://x', secret_file: s}":    "absolute path",
		"- webhook: example.com/hidden":               "https://",
		"- webhook: ftp://example.com/hidden":         "https://",
		"- webhook: 'https://:80/hidden'":             "https://",
		"- webhook: \"https://x/hidden\\n\"":          "https://",
		"- {webhook: 'http://x/hidden', ca_file: /c}": "needs a webhook with https",
		"- {syslog: true, timeout: -1s}":              "timeout",
		"- {syslog: true, timeout: 1h}":               "timeout",
		"- {syslog: true, timeout: 10}":               "line 1",
		"syslog: true":                                "line 1",
		"- syslog: true\n---\n- syslog: true":         "more than one",
		strings.Repeat("- syslog: true\n", 33):        "the maximum is",
	} {
		if _, err := parseConfig([]byte(text)); err == nil || !strings.Contains(err.Error(), wantErr) || strings.Contains(err.Error(), "hidden") {
			t.Errorf("%q: %v, want %q", text, err, wantErr)
		}
	}
}

// TestNewNotifierReportsBadFiles checks that missing or invalid files are detected at startup, but
// do not make NewNotifier fail.
func TestNewNotifierReportsBadFiles(t *testing.T) {
	good := writeTempFile(t, "hook", "#!/bin/sh\n", 0o755)
	plain := writeTempFile(t, "plain", "x", 0o600)
	shared := writeTempFile(t, "shared", "x", 0o644)
	empty := writeTempFile(t, "empty", "\n", 0o600)
	missing := func(c NotifyConfig) error {
		n, err := NewNotifier(c, nil, discardLog)
		if err != nil {
			t.Fatal(err)
		}
		return n.SetupError()
	}
	if err := missing(NotifyConfig{{Exec: good}, {Syslog: true}, {Webhook: "https://x", SecretFile: plain}}); err != nil {
		t.Error(err)
	}
	for wantErr, target := range map[string]NotifyTarget{
		"no such file":       {Exec: good + "x"},
		"chmod +x":           {Exec: plain},
		"is not executable":  {Exec: filepath.Dir(good)},
		"chmod 600":          {Webhook: "https://x", SecretFile: shared},
		"is empty":           {Webhook: "https://x", SecretFile: empty},
		"read secret_file":   {Webhook: "https://x", SecretFile: good + "x"},
		"not a regular file": {Webhook: "https://x", SecretFile: "/dev/null"},
		"has no certificate": {Webhook: "https://x", CAFile: plain},
		"read ca_file":       {Webhook: "https://x", CAFile: good + "x"},
	} {
		err := missing(NotifyConfig{{Syslog: true}, target})
		if err == nil || !strings.Contains(err.Error(), wantErr) || !strings.Contains(err.Error(), "target 2") {
			t.Errorf("%+v: %v", target, err)
		}
	}
	if _, err := NewNotifier(NotifyConfig{{Syslog: true}, {}}, nil, discardLog); err == nil || !strings.Contains(err.Error(), "target 2: give exactly one of") {
		t.Errorf("a target without a kind: %v", err)
	}
}

// TestLazyTarget checks that a program installed after startup receives notifications.
func TestLazyTarget(t *testing.T) {
	path := filepath.Join(t.TempDir(), "hook")
	n, err := NewNotifier(NotifyConfig{{Exec: path}}, nil, discardLog)
	if err != nil || n.SetupError() == nil {
		t.Fatalf("%v, missing %v", err, n.SetupError())
	}
	r := n.SendTestNotification(t.Context(), Event{Kind: "x"})[0]
	if r.Target != "exec "+path || r.Err == nil || !strings.Contains(r.Err.Error(), "find the program") {
		t.Errorf("without the program: %+v", r)
	}
	if err := os.WriteFile(path, []byte("#!/bin/sh\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	if r := n.SendTestNotification(t.Context(), Event{Kind: "x"})[0]; r.Err != nil {
		t.Errorf("with the program: %+v", r)
	}
}

func FuzzParseConfig(f *testing.F) {
	f.Add([]byte("- {webhook: 'https://example.com/x', secret_file: /s, timeout: 5s}\n- exec: /x\n- syslog: true"))
	f.Add([]byte("- &a {syslog: true}\n- *a"))
	f.Add([]byte("- <<: {exec: /x}\n  timeout: 1m"))
	f.Fuzz(func(t *testing.T, data []byte) {
		c, err := parseConfig(data)
		if err != nil {
			return
		}
		for _, target := range c {
			u, err := url.Parse(target.Webhook)
			if err != nil || target.Webhook != "" && u.Host == "" || target.Exec != "" && !filepath.IsAbs(target.Exec) || target.timeout() <= 0 {
				t.Errorf("accepted %+v", target)
			}
			if target.Webhook != "" {
				if _, err := newWebhook(NotifyTarget{Webhook: target.Webhook}); err != nil {
					t.Error(err)
				}
			}
		}
	})
}
