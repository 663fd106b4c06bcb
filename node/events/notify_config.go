package events

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"path/filepath"
	"time"

	"vmctl/vm/parse"
)

// NotifyConfig lists the notification targets; it is the "notify:" section of the agent's config
// file. It deliberately has no custom decoder, so that the file's strict decoding applies to it.
type NotifyConfig []NotifyTarget

// NotifyTarget configures one notification target. Exactly one of Webhook, Mail, Exec and Syslog
// must be set.
type NotifyTarget struct {
	Webhook    string `yaml:"webhook" msgpack:"webhook,omitempty"`         // http or https URL
	SecretFile string `yaml:"secret_file" msgpack:"secret_file,omitempty"` // holds the webhook's signing key; empty means unsigned
	CAFile     string `yaml:"ca_file" msgpack:"ca_file,omitempty"`         // PEM certificates trusted instead of the system's CAs

	Mail   string `yaml:"mail" msgpack:"mail,omitempty"`     // recipient addresses; if set, SecretFile holds the SMTP password and CAFile the SMTP server's CA
	From   string `yaml:"from" msgpack:"from,omitempty"`     // defaults to the first recipient
	Server string `yaml:"server" msgpack:"server,omitempty"` // defaults to localhost
	User   string `yaml:"user" msgpack:"user,omitempty"`

	Exec string `yaml:"exec" msgpack:"exec,omitempty"` // absolute path of a program

	Syslog bool `yaml:"syslog" msgpack:"syslog,omitempty"`

	// Least is the minimum severity of the events that are delivered: info (the default), warning
	// or alarm. Events that raise or clear an alarm are always delivered.
	Least string `yaml:"least" msgpack:"least,omitempty"`

	Timeout time.Duration `yaml:"timeout" msgpack:"timeout,omitempty"` // per delivery; 0 means defaultTimeout

	// Secret and CA are the content of SecretFile and CAFile in a target that comes from another host.
	Secret string `yaml:"-" msgpack:"secret,omitempty"`
	CA     string `yaml:"-" msgpack:"ca,omitempty"`
}

// Limits on the delivery timeout and on the number of targets.
const (
	defaultTimeout = 10 * time.Second
	maxTimeout     = 5 * time.Minute
	maxTargets     = 32
)

// Check validates c without opening any file.
func (c NotifyConfig) Check() error {
	if len(c) > maxTargets {
		return fmt.Errorf("notify: %d targets are too many; the maximum is %d", len(c), maxTargets)
	}
	for i, t := range c {
		if err := t.check(); err != nil {
			return fmt.Errorf("notify: target %d: %w", i+1, err)
		}
	}
	return nil
}

func (t NotifyTarget) check() error {
	kinds := 0
	for _, given := range []bool{t.Webhook != "", t.Mail != "", t.Exec != "", t.Syslog} {
		if given {
			kinds++
		}
	}
	if kinds != 1 {
		return errors.New("give exactly one of webhook, mail, exec and syslog")
	}
	if t.Timeout < 0 || t.Timeout > maxTimeout {
		return fmt.Errorf("timeout %v: use up to %v", t.Timeout, maxTimeout)
	}
	if t.Least != "" && t.Least != NotifySeverityInfo && t.Least != NotifySeverityWarning && t.Least != NotifySeverityAlarm {
		return fmt.Errorf("least %q: use info, warning or alarm", t.Least)
	}
	if t.Mail == "" && t.From+t.Server+t.User != "" {
		return errors.New("use from, server and user only with mail")
	}
	if t.Webhook+t.Mail == "" && (t.SecretFile != "" || t.CAFile != "") {
		return errors.New("use secret_file and ca_file only with a webhook or mail")
	}
	if t.SecretFile != "" && !filepath.IsAbs(t.SecretFile) { // the error omits the value, because a user may have entered the secret itself
		return errors.New("secret_file is not an absolute path: name the file that has the secret")
	}
	for _, path := range []string{t.CAFile, t.Exec} {
		if path != "" && !filepath.IsAbs(path) {
			return fmt.Errorf("%q is not an absolute path", path)
		}
	}
	if t.Mail != "" {
		_, err := parseMail(t)
		return err
	}
	if t.Webhook == "" {
		return nil
	}
	// The errors do not quote the URL, because webhook URLs often contain a secret.
	target, err := url.Parse(t.Webhook)
	if err != nil || target.Scheme != "http" && target.Scheme != "https" || target.Hostname() == "" {
		return errors.New("webhook: give an absolute URL that begins with https:// or http://")
	}
	if target.Scheme == "http" && t.CAFile != "" {
		return errors.New("ca_file needs a webhook with https://")
	}
	return nil
}

func (t NotifyTarget) timeout() time.Duration {
	if t.Timeout == 0 {
		return defaultTimeout
	}
	return t.Timeout
}

// newTLSConfig returns a TLS configuration that trusts the target's CA, or else the system's CAs.
func (t NotifyTarget) newTLSConfig() (*tls.Config, error) {
	settings := &tls.Config{MinVersion: tls.VersionTLS12}
	if t.CAFile == "" {
		return settings, nil
	}

	pem := []byte(t.CA)
	if t.CA == "" {
		var err error
		pem, err = parse.ReadTextFile(t.CAFile)
		if err != nil {
			return nil, fmt.Errorf("read ca_file: %w", err)
		}
	}

	settings.RootCAs = x509.NewCertPool()
	if !settings.RootCAs.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("read ca_file: %s has no certificate", t.CAFile)
	}
	return settings, nil
}

// secret returns the target's signing key or password, or nil.
func (t NotifyTarget) secret() ([]byte, error) {
	if t.Secret != "" {
		return []byte(t.Secret), nil
	}
	return readSecret(t.SecretFile)
}

// readSecret reads a secret file, or returns nil if path is empty. It is called for every delivery
// attempt, so that a secret can be rotated without a restart.
func readSecret(path string) ([]byte, error) {
	if path == "" {
		return nil, nil
	}

	secret, err := parse.ReadSecretFile(path)
	if err != nil {
		return nil, fmt.Errorf("read secret_file: %w", err)
	}
	return secret, nil
}

// newSender returns the sender for a target. It fails if a file that the target names is missing or
// invalid.
func (t NotifyTarget) newSender(log *slog.Logger) (sender, error) {
	switch {
	case t.Webhook != "":
		return newWebhook(t)
	case t.Mail != "":
		return newMailer(t)
	case t.Exec != "":
		return newHook(t, log)
	}
	return newSyslog(t), nil
}

// lazySender stands in for a target whose files were missing or invalid when the agent started. It
// tries to create the real sender on every delivery.
type lazySender struct {
	target NotifyTarget
	log    *slog.Logger
}

func (l lazySender) name() string {
	if l.target.Exec != "" {
		return "exec " + l.target.Exec
	}
	if l.target.Mail != "" {
		return "mail " + l.target.Mail
	}
	host := ""
	if address, err := url.Parse(l.target.Webhook); err == nil {
		host = address.Host
	}
	return "webhook " + host
}

func (l lazySender) send(ctx context.Context, d NotificationPayload) error {
	s, err := l.target.newSender(l.log)
	if err != nil {
		return err
	}
	return s.send(ctx, d)
}

func (l lazySender) test(ctx context.Context, d NotificationPayload) error {
	s, err := l.target.newSender(l.log)
	if err != nil {
		return err
	}
	if tester, ok := s.(tester); ok {
		return tester.test(ctx, d)
	}
	return s.send(ctx, d)
}
