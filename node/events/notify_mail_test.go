package events

import (
	"crypto/tls"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"io"
	"mime"
	"mime/quotedprintable"
	"net"
	"net/http/httptest"
	"net/mail"
	"net/textproto"
	"strings"
	"testing"
	"time"
)

// fakeSMTP is an SMTP server that serves one connection.
type fakeSMTP struct {
	startTLS, implicitTLS bool              // whether it offers STARTTLS, and whether it uses implicit TLS
	auth                  string            // advertised AUTH mechanisms
	replies               map[string]string // reply overrides by command; "." is the end of the message

	received []string // "tls", the login credentials, and the envelope commands
	messages []string
}

func (o *fakeSMTP) serve(conn net.Conn, settings *tls.Config) {
	defer conn.Close()
	if o.implicitTLS {
		conn, o.received = tls.Server(conn, settings), append(o.received, "tls")
	}
	c := textproto.NewConn(conn)
	reply := func(to, usual string) {
		if other := o.replies[to]; other != "" {
			usual = other
		}
		_ = c.PrintfLine("%s", usual)
	}
	secret := func(text string) {
		word, _ := base64.StdEncoding.DecodeString(text)
		o.received = append(o.received, strings.TrimSpace(strings.ReplaceAll(string(word), "\x00", " ")))
	}
	for reply("", "220 here"); ; {
		line, err := c.ReadLine()
		switch {
		case err != nil:
			return
		case strings.HasPrefix(line, "EHLO"):
			reply(line, "250-here\r\n"+map[bool]string{true: "250-STARTTLS\r\n"}[o.startTLS]+"250 AUTH "+o.auth)
		case line == "STARTTLS" && o.startTLS:
			reply(line, "220 go on")
			c, o.received, o.startTLS = textproto.NewConn(tls.Server(conn, settings)), append(o.received, "tls"), false
		case line == "STARTTLS":
			reply(line, "502 no")
		case strings.HasPrefix(line, "AUTH PLAIN "):
			secret(line[11:])
			reply("AUTH", "235 good")
		case line == "AUTH LOGIN":
			for range 2 {
				reply(line, "334 Pw==")
				line, _ = c.ReadLine()
				secret(line)
			}
			reply("AUTH", "235 good")
		case line == "DATA":
			reply(line, "354 go on")
			letter, _ := c.ReadDotBytes()
			o.messages = append(o.messages, string(letter))
			reply(".", "250 taken")
		case line == "QUIT":
			reply(line, "221 bye")
		default:
			o.received = append(o.received, line)
			reply(line, "250 good")
		}
	}
}

// sendMail sends a delivery to a fakeSMTP. A non-empty target.CAFile is replaced by a file with the
// server's certificate.
func sendMail(t *testing.T, o *fakeSMTP, target NotifyTarget, d NotificationPayload) error {
	t.Helper()
	certified := httptest.NewTLSServer(nil)
	defer certified.Close()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan struct{})
	defer func() { listener.Close(); <-done }()
	go func() {
		defer close(done)
		if conn, err := listener.Accept(); err == nil {
			o.serve(conn, &tls.Config{Certificates: certified.TLS.Certificates})
		}
	}()
	target.Mail, target.From = "Änne <anne@example.org>, ben@example.org", "vmctl@example.org"
	target.Server = map[bool]string{false: "smtp://", true: "smtps://"}[o.implicitTLS] + listener.Addr().String()
	if target.CAFile != "" {
		target.CAFile = writeTempFile(t, "ca", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certified.Certificate().Raw})), 0o644)
	}
	if target.User != "" {
		target.SecretFile = writeTempFile(t, "secret", "s3cret\n", 0o600)
	}
	s, err := target.newSender(discardLog)
	if err = errors.Join(err, target.check()); err != nil {
		t.Fatal(err)
	}
	return s.send(t.Context(), d)
}

const envelope = "MAIL FROM:<vmctl@example.org>|RCPT TO:<anne@example.org>|RCPT TO:<ben@example.org>"

func TestMail(t *testing.T) {
	const anne, ben = "RCPT TO:<anne@example.org>", "RCPT TO:<ben@example.org>"
	secure := NotifyTarget{User: "me", CAFile: "its"}
	for name, c := range map[string]struct {
		fakeSMTP
		target  NotifyTarget
		heard   string
		letters int
		err     string
		forGood bool
	}{
		"this host":           {fakeSMTP{startTLS: true}, NotifyTarget{}, envelope, 1, "", false},
		"STARTTLS":            {fakeSMTP{startTLS: true, auth: "LOGIN PLAIN"}, secure, "tls|me s3cret|" + envelope, 1, "", false},
		"TLS at once, LOGIN":  {fakeSMTP{implicitTLS: true, auth: "LOGIN"}, secure, "tls|me|s3cret|" + envelope, 1, "", false},
		"no TLS, no password": {fakeSMTP{auth: "PLAIN"}, secure, "", 0, "begin TLS", false},
		"another certificate": {fakeSMTP{implicitTLS: true, auth: "PLAIN"}, NotifyTarget{User: "me"}, "tls", 0, "certificate", false},
		"a wrong password": {fakeSMTP{startTLS: true, auth: "PLAIN", replies: map[string]string{"AUTH": "535 wrong"}},
			secure, "tls|me s3cret|*", 0, "535", false},
		"greylisting": {fakeSMTP{replies: map[string]string{anne: "450 later", ben: "450 later"}},
			NotifyTarget{}, envelope, 0, "ben@example.org: 450", false},
		"a full mailbox": {fakeSMTP{replies: map[string]string{ben: "452 full"}},
			NotifyTarget{}, envelope, 1, "not taken for all: ben@example.org: 452", false},
		"one is unknown": {fakeSMTP{replies: map[string]string{anne: "550 who"}},
			NotifyTarget{}, envelope, 1, "not taken for all: anne@example.org: 550", false},
		"no relay":       {fakeSMTP{replies: map[string]string{anne: "554 no", ben: "554 no"}}, NotifyTarget{}, envelope, 0, "554", false},
		"taken for spam": {fakeSMTP{replies: map[string]string{".": "554 spam"}}, NotifyTarget{}, envelope, 1, "spam", true},
		"a full disk":    {fakeSMTP{replies: map[string]string{".": "452 full"}}, NotifyTarget{}, envelope, 1, "full", false},
		"half a greeting": {fakeSMTP{replies: map[string]string{"": "220-wait"}},
			NotifyTarget{Timeout: time.Second / 2}, "", 0, "does not answer within", false},
	} {
		err := sendMail(t, &c.fakeSMTP, c.target, sampleDelivery)
		isExpected := err != nil && strings.Contains(err.Error(), c.err) && !strings.Contains(err.Error(), "s3cret")
		if (err == nil) != (c.err == "") || err != nil && !isExpected || errors.Is(err, errRefused) != c.forGood {
			t.Errorf("%s: %v", name, err)
		}
		if heard := strings.Join(c.fakeSMTP.received, "|"); heard != c.heard || len(c.fakeSMTP.messages) != c.letters {
			t.Errorf("%s: %d messages after %s", name, len(c.fakeSMTP.messages), heard)
		}
	}
}

// TestMailInjection checks that text from a guest or user cannot inject a header, an SMTP command
// or a second message.
func TestMailInjection(t *testing.T) {
	d, o := sampleDelivery, &fakeSMTP{}
	d.VM = "wéb\r\nBcc: eve@example.org"
	d.Message = "its agent says:\r\n.\r\nMAIL FROM:<eve@example.org>\n.\nBcc: eve@example.org\n" + strings.Repeat("ü", 2000)
	if err := sendMail(t, o, NotifyTarget{}, d); err != nil || len(o.messages) != 1 || strings.Join(o.received, "|") != envelope {
		t.Fatalf("%v: %d messages after %q", err, len(o.messages), o.received)
	}
	for line := range strings.Lines(o.messages[0]) {
		if len(line) > 998 || strings.ContainsFunc(line, func(r rune) bool { return r > 126 }) {
			t.Errorf("invalid line in the message: %q", line)
		}
	}
	letter, err := mail.ReadMessage(strings.NewReader(o.messages[0]))
	if err != nil {
		t.Fatal(err)
	}
	subject, _ := new(mime.WordDecoder).DecodeHeader(letter.Header.Get("Subject"))
	to, _ := letter.Header.AddressList("To")
	if subject != "[a] ALARM: peer-lost wéb Bcc: eve@example.org" || letter.Header.Get("Bcc") != "" || len(to) != 2 || to[0].Name != "Änne" {
		t.Errorf("%q", letter.Header)
	}
	body, _ := io.ReadAll(quotedprintable.NewReader(letter.Body))
	if text := string(body); !strings.HasPrefix(text, strings.ReplaceAll(d.Message, "\r", "")) ||
		!strings.Contains(text, "2 equal events") || !strings.Contains(text, "alarms.md, under peer-lost") {
		t.Error(text)
	}
}

func TestInvalidMailConfig(t *testing.T) {
	const to = "anne@example.org"
	for wantErr, wrong := range map[string]NotifyTarget{
		"give addresses": {Mail: "anne"}, "give one address": {Mail: to, From: to + "\r\nBcc: " + to}, "use smtp://": {Mail: to, Server: "mail.example.org:25"},
		"server: use": {Mail: to, Server: "smtp://me:s3cret@mail.example.org"},
		"or neither":  {Mail: to, User: "me"}, "only with mail": {Syslog: true, From: to},
	} {
		if err := wrong.check(); err == nil || !strings.Contains(err.Error(), wantErr) || strings.Contains(err.Error(), "s3cret") {
			t.Errorf("%s: %v", wantErr, err)
		}
	}
}
