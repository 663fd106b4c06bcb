package events

import (
	"context"
	"log/slog"
	"net/url"
)

// open makes the sender to a target. It needs the files that the target names.
func (t Target) open(log *slog.Logger) (sender, error) {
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

// late is a target of which a file was not there, or not as it must be, when the agent
// started. Each delivery looks again.
type late struct {
	target Target
	log    *slog.Logger
}

func (l late) name() string {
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

func (l late) send(ctx context.Context, d Delivery) error {
	s, err := l.target.open(l.log)
	if err != nil {
		return err
	}
	return s.send(ctx, d)
}

func (l late) test(ctx context.Context, d Delivery) error {
	s, err := l.target.open(l.log)
	if err != nil {
		return err
	}
	if tester, ok := s.(tester); ok {
		return tester.test(ctx, d)
	}
	return s.send(ctx, d)
}
