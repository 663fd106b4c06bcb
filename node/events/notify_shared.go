package events

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"slices"
	"time"

	"vmctl/vm/parse"
)

// This file lets a host use the targets of another host's config file.

// WithFileContents returns the targets with the content of their secret and CA files. For a file that is unreadable now, it takes
// the content from previous.
func (c NotifyConfig) WithFileContents(previous NotifyConfig) NotifyConfig {
	c = slices.Clone(c)
	for i, t := range c {
		var last NotifyTarget
		if j := slices.IndexFunc(previous, t.HasSameDestination); j >= 0 {
			last = previous[j]
		}

		if t.SecretFile != "" {
			secret, _ := readSecret(t.SecretFile) // this host's own deliveries report the error
			c[i].Secret = cmp.Or(string(secret), last.Secret)
		}
		if t.CAFile != "" {
			certificates, _ := parse.ReadTextFile(t.CAFile)
			c[i].CA = cmp.Or(string(certificates), last.CA)
		}
	}
	return c
}

// HasSameDestination reports whether two targets deliver to the same place.
func (t NotifyTarget) HasSameDestination(other NotifyTarget) bool {
	return t.Webhook == other.Webhook && t.Mail == other.Mail && t.Exec == other.Exec && t.Syslog == other.Syslog
}

// HasSameTargets ignores the content of the targets' files.
func (c NotifyConfig) HasSameTargets(other NotifyConfig) bool {
	return slices.EqualFunc(c, other, func(a, b NotifyTarget) bool {
		a.Secret, a.CA = b.Secret, b.CA
		return a == b
	})
}

// Union adds the targets of other that have a new destination, as far as the limit allows. It leaves out those that only a newer
// release understands.
func (c NotifyConfig) Union(other NotifyConfig) NotifyConfig {
	c = slices.Clone(c)
	for _, t := range other {
		if len(c) < maxTargets && t.check() == nil && !slices.ContainsFunc(c, t.HasSameDestination) {
			c = append(c, t)
		}
	}
	return c
}

// Name names the target without its secrets.
func (t NotifyTarget) Name() string {
	if t.Syslog {
		return "syslog"
	}
	return lazySender{target: t}.name()
}

// CheckFiles fails if this host lacks a file or a program that the target needs.
func (t NotifyTarget) CheckFiles() error {
	_, err := t.newSender(slog.New(slog.DiscardHandler))
	return err
}

const localServerTimeout = time.Second

// CheckLocalServer fails if the target is a server on the sender's own host, and nothing listens there on this one.
func (t NotifyTarget) CheckLocalServer(ctx context.Context) error {
	location := t.Webhook
	if t.Mail != "" {
		location = cmp.Or(t.Server, defaultMailServer)
	}
	server, err := url.Parse(location)
	if err != nil || (server.Hostname() != "localhost" && !net.ParseIP(server.Hostname()).IsLoopback()) {
		return nil
	}

	defaultPorts := map[string]string{"smtp": "25", "smtps": "465", "http": "80", "https": "443"}
	addr := net.JoinHostPort(server.Hostname(), cmp.Or(server.Port(), defaultPorts[server.Scheme]))
	dialer := net.Dialer{Timeout: localServerTimeout}
	conn, err := dialer.DialContext(ctx, "tcp", addr)
	if err != nil {
		return fmt.Errorf("no server answers at %s", addr)
	}
	return conn.Close()
}
