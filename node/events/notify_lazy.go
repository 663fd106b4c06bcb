package events

import (
	"context"
	"log/slog"
	"net/url"
)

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
