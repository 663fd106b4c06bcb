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
type office struct {
	starts, begins bool              // whether it offers STARTTLS, and whether it uses implicit TLS
	auth           string            // advertised AUTH mechanisms
	answers        map[string]string // reply overrides by command; "." is the end of the message

	heard   []string // "tls", the login credentials, and the envelope commands
	letters []string
}

func (o *office) serve(conn net.Conn, settings *tls.Config) {
	defer conn.Close()
	if o.begins {
		conn, o.heard = tls.Server(conn, settings), append(o.heard, "tls")
	}
	c := textproto.NewConn(conn)
	say := func(to, usual string) {
		if other := o.answers[to]; other != "" {
			usual = other
		}
		_ = c.PrintfLine("%s", usual)
	}
	secret := func(text string) {
		word, _ := base64.StdEncoding.DecodeString(text)
		o.heard = append(o.heard, strings.TrimSpace(strings.ReplaceAll(string(word), "\x00", " ")))
	}
	for say("", "220 here"); ; {
		line, err := c.ReadLine()
		switch {
		case err != nil:
			return
		case strings.HasPrefix(line, "EHLO"):
			say(line, "250-here\r\n"+map[bool]string{true: "250-STARTTLS\r\n"}[o.starts]+"250 AUTH "+o.auth)
		case line == "STARTTLS" && o.starts:
			say(line, "220 go on")
			c, o.heard, o.starts = textproto.NewConn(tls.Server(conn, settings)), append(o.heard, "tls"), false
		case line == "STARTTLS":
			say(line, "502 no")
		case strings.HasPrefix(line, "AUTH PLAIN "):
			secret(line[11:])
			say("AUTH", "235 good")
		case line == "AUTH LOGIN":
			for range 2 {
				say(line, "334 Pw==")
				line, _ = c.ReadLine()
				secret(line)
			}
			say("AUTH", "235 good")
		case line == "DATA":
			say(line, "354 go on")
			letter, _ := c.ReadDotBytes()
			o.letters = append(o.letters, string(letter))
			say(".", "250 taken")
		case line == "QUIT":
			say(line, "221 bye")
		default:
			o.heard = append(o.heard, line)
			say(line, "250 good")
		}
	}
}

// sendMail sends a delivery to a fakeSMTP. A non-empty target.CAFile is replaced by a file with the
// server's certificate.
func post(t *testing.T, o *office, target Target, d Delivery) error {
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
	target.Server = map[bool]string{false: "smtp://", true: "smtps://"}[o.begins] + listener.Addr().String()
	if target.CAFile != "" {
		target.CAFile = write(t, "ca", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certified.Certificate().Raw})), 0o644)
	}
	if target.User != "" {
		target.SecretFile = write(t, "secret", "s3cret\n", 0o600)
	}
	s, err := target.open(silent)
	if err = errors.Join(err, target.check()); err != nil {
		t.Fatal(err)
	}
	return s.send(t.Context(), d)
}

const envelope = "MAIL FROM:<vmctl@example.org>|RCPT TO:<anne@example.org>|RCPT TO:<ben@example.org>"

func TestMail(t *testing.T) {
	const anne, ben = "RCPT TO:<anne@example.org>", "RCPT TO:<ben@example.org>"
	secure := Target{User: "me", CAFile: "its"}
	for name, c := range map[string]struct {
		office
		target  Target
		heard   string
		letters int
		err     string
		forGood bool
	}{
		"this host":           {office{starts: true}, Target{}, envelope, 1, "", false},
		"STARTTLS":            {office{starts: true, auth: "LOGIN PLAIN"}, secure, "tls|me s3cret|" + envelope, 1, "", false},
		"TLS at once, LOGIN":  {office{begins: true, auth: "LOGIN"}, secure, "tls|me|s3cret|" + envelope, 1, "", false},
		"no TLS, no password": {office{auth: "PLAIN"}, secure, "", 0, "begin TLS", false},
		"another certificate": {office{begins: true, auth: "PLAIN"}, Target{User: "me"}, "tls", 0, "certificate", false},
		"a wrong password":    {office{starts: true, auth: "PLAIN", answers: map[string]string{"AUTH": "535 wrong"}}, secure, "tls|me s3cret|*", 0, "535", false},
		"greylisting":         {office{answers: map[string]string{anne: "450 later", ben: "450 later"}}, Target{}, envelope, 0, "ben@example.org: 450", false},
		"a full mailbox":      {office{answers: map[string]string{ben: "452 full"}}, Target{}, envelope, 1, "not taken for all: ben@example.org: 452", false},
		"one is unknown":      {office{answers: map[string]string{anne: "550 who"}}, Target{}, envelope, 1, "not taken for all: anne@example.org: 550", false},
		"no relay":            {office{answers: map[string]string{anne: "554 no", ben: "554 no"}}, Target{}, envelope, 0, "554", false},
		"taken for spam":      {office{answers: map[string]string{".": "554 spam"}}, Target{}, envelope, 1, "spam", true},
		"a full disk":         {office{answers: map[string]string{".": "452 full"}}, Target{}, envelope, 1, "full", false},
		"half a greeting":     {office{answers: map[string]string{"": "220-wait"}}, Target{Timeout: time.Second / 2}, "", 0, "does not answer within", false},
	} {
		err := post(t, &c.office, c.target, sample)
		if (err == nil) != (c.err == "") || err != nil && (!strings.Contains(err.Error(), c.err) || strings.Contains(err.Error(), "s3cret")) || errors.Is(err, errRefused) != c.forGood {
			t.Errorf("%s: %v", name, err)
		}
		if heard := strings.Join(c.office.heard, "|"); heard != c.heard || len(c.office.letters) != c.letters {
			t.Errorf("%s: %d letters after %s", name, len(c.office.letters), heard)
		}
	}
}

// TestMailInjection checks that text from a guest or user cannot inject a header, an SMTP command
// or a second message.
func TestLetter(t *testing.T) {
	d, o := sample, &office{}
	d.VM = "wéb\r\nBcc: eve@example.org"
	d.Message = "its agent says:\r\n.\r\nMAIL FROM:<eve@example.org>\n.\nBcc: eve@example.org\n" + strings.Repeat("ü", 2000)
	if err := post(t, o, Target{}, d); err != nil || len(o.letters) != 1 || strings.Join(o.heard, "|") != envelope {
		t.Fatalf("%v: %d letters after %q", err, len(o.letters), o.heard)
	}
	for line := range strings.Lines(o.letters[0]) {
		if len(line) > 998 || strings.ContainsFunc(line, func(r rune) bool { return r > 126 }) {
			t.Errorf("no line of a letter: %q", line)
		}
	}
	letter, err := mail.ReadMessage(strings.NewReader(o.letters[0]))
	if err != nil {
		t.Fatal(err)
	}
	subject, _ := new(mime.WordDecoder).DecodeHeader(letter.Header.Get("Subject"))
	to, _ := letter.Header.AddressList("To")
	if subject != "[a] ALARM: peer-lost wéb Bcc: eve@example.org" || letter.Header.Get("Bcc") != "" || len(to) != 2 || to[0].Name != "Änne" {
		t.Errorf("%q", letter.Header)
	}
	body, _ := io.ReadAll(quotedprintable.NewReader(letter.Body))
	if text := string(body); !strings.HasPrefix(text, strings.ReplaceAll(d.Message, "\r", "")) || !strings.Contains(text, "2 equal events") || !strings.Contains(text, "alarms.md, under peer-lost") {
		t.Error(text)
	}
}

func TestWrongMail(t *testing.T) {
	const to = "anne@example.org"
	for say, wrong := range map[string]Target{
		"give addresses": {Mail: "anne"}, "give one address": {Mail: to, From: to + "\r\nBcc: " + to}, "use smtp://": {Mail: to, Server: "mail.example.org:25"},
		"server: use": {Mail: to, Server: "smtp://me:s3cret@mail.example.org"}, "or neither": {Mail: to, User: "me"}, "only with mail": {Syslog: true, From: to},
	} {
		if err := wrong.check(); err == nil || !strings.Contains(err.Error(), say) || strings.Contains(err.Error(), "s3cret") {
			t.Errorf("%s: %v", say, err)
		}
	}
}
