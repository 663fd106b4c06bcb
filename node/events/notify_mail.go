package events

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"mime"
	"mime/quotedprintable"
	"net"
	"net/mail"
	"net/smtp"
	"net/textproto"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"
)

const defaultMailServer = "smtp://localhost"

// mailer is a sender that submits deliveries to an SMTP server.
type mailer struct {
	NotifyTarget
	to     []*mail.Address
	from   *mail.Address
	server *url.URL
	tls    *tls.Config
}

func parseMail(t NotifyTarget) (m *mailer, err error) {
	m = &mailer{NotifyTarget: t}
	if m.to, err = mail.ParseAddressList(t.Mail); err != nil || len(m.to) == 0 {
		return nil, fmt.Errorf("mail %q: give addresses such as root@localhost, with commas between them", t.Mail)
	}
	if m.from, err = mail.ParseAddress(cmp.Or(t.From, m.to[0].String())); err != nil {
		return nil, fmt.Errorf("from %q: give one address", t.From)
	}
	m.server, err = url.Parse(cmp.Or(t.Server, defaultMailServer))
	if err != nil || m.server.Scheme != "smtp" && m.server.Scheme != "smtps" || m.server.Hostname() == "" || m.server.User != nil {
		return nil, errors.New("server: use smtp://HOST:PORT, or smtps://HOST for TLS from the first byte")
	}
	if m.server.Scheme == "smtp" && m.server.Port() == "465" {
		return nil, errors.New("server: port 465 has TLS from the first byte: write smtps://")
	}
	if (t.User == "") != (t.SecretFile == "") {
		return nil, errors.New("give user and secret_file, which has the password, or neither")
	}
	return m, nil
}

func newMailer(t NotifyTarget) (*mailer, error) {
	m, err := parseMail(t)
	if err == nil {
		m.tls, err = t.newTLSConfig()
	}
	if err != nil {
		return nil, err
	}
	m.tls.ServerName = m.server.Hostname()
	_, err = t.secret()
	return m, err
}

func (m *mailer) name() string { return "mail " + m.Mail }

func (m *mailer) send(ctx context.Context, d NotificationPayload) error {
	ctx, cancel := context.WithTimeout(ctx, m.timeout())
	defer cancel()
	port := cmp.Or(m.server.Port(), map[string]string{"smtp": "25", "smtps": "465"}[m.server.Scheme])
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(m.server.Hostname(), port))
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	c, err := m.handshake(conn)
	if err == nil {
		err = m.submit(c, d)
	}
	if err != nil && ctx.Err() != nil {
		return fmt.Errorf("%s does not answer within %v", m.server.Host, m.timeout())
	}
	return err
}

func (m *mailer) handshake(conn net.Conn) (*smtp.Client, error) {
	// Skip STARTTLS on loopback, where the certificate would not match the host name.
	local := conn.RemoteAddr().(*net.TCPAddr).IP.IsLoopback() && m.CAFile == ""
	if m.server.Scheme == "smtps" {
		conn = tls.Client(conn, m.tls)
	}
	c, err := smtp.NewClient(conn, m.server.Hostname())
	if err != nil {
		return nil, err
	}
	if err := c.Hello(heloName(conn.LocalAddr().(*net.TCPAddr).IP)); err != nil {
		return nil, err
	}
	if offered, _ := c.Extension("STARTTLS"); m.server.Scheme == "smtp" && !local && (offered || m.User+m.CAFile != "") {
		if err := c.StartTLS(m.tls); err != nil {
			return nil, fmt.Errorf("begin TLS: %w", err)
		}
	}
	password, err := m.secret()
	if err != nil || m.User == "" {
		return c, err
	}
	return c, c.Auth(&passwordAuth{m.User, string(password)})
}

// heloName returns the name for the EHLO command: the host name if it is fully qualified, and
// otherwise an address literal. Strict servers accept nothing else.
func heloName(localIP net.IP) string {
	switch name, _ := os.Hostname(); {
	case strings.Contains(name, "."):
		return name
	case localIP.To4() == nil:
		return "[IPv6:" + localIP.String() + "]"
	}
	return "[" + localIP.String() + "]"
}

// passwordAuth is an smtp.Auth that holds a user name and a password. It uses PLAIN, or LOGIN for
// servers without PLAIN, such as Microsoft's.
type passwordAuth []string

func (l *passwordAuth) Start(server *smtp.ServerInfo) (string, []byte, error) {
	if slices.Contains(server.Auth, "PLAIN") {
		return "PLAIN", []byte("\x00" + strings.Join(*l, "\x00")), nil
	}
	return "LOGIN", nil, nil
}

func (l *passwordAuth) Next(_ []byte, more bool) (response []byte, err error) {
	if more && len(*l) == 0 {
		return nil, errors.New("the server asks for more than a user name and a password")
	}
	if more {
		response, *l = []byte((*l)[0]), (*l)[1:]
	}
	return response, nil
}

// submit sends the message to all recipients that the server accepts. The message is not retried
// for rejected recipients, because one full mailbox would then block all alarms.
func (m *mailer) submit(c *smtp.Client, d NotificationPayload) error {
	if err := c.Mail(m.from.Address); err != nil {
		return err
	}
	var refused []error
	for _, to := range m.to {
		if err := c.Rcpt(to.Address); err != nil {
			refused = append(refused, fmt.Errorf("%s: %w", to.Address, err))
			if len(refused) == len(m.to) {
				return errors.Join(refused...)
			}
		}
	}
	body, err := c.Data()
	if err != nil {
		return err
	}
	_, err = body.Write(m.compose(d))
	if err = cmp.Or(err, body.Close()); err != nil && !isPermanentSMTPError(err) {
		return err
	}
	_ = c.Quit() // the server has already accepted or rejected the message
	switch {
	case err != nil:
		return fmt.Errorf("%w: %w", errRefused, errors.Join(append(refused, err)...))
	case len(refused) > 0:
		return fmt.Errorf("%w: %w", errPartialDelivery, errors.Join(refused...))
	}
	return nil
}

func isPermanentSMTPError(err error) bool {
	reply, ok := errors.AsType[*textproto.Error](err)
	return ok && reply.Code >= 500
}

func mailTitle(d NotificationPayload) string {
	label := cmp.Or(map[AlarmState]string{AlarmOn: "ALARM", AlarmOff: "over"}[d.State], d.Severity)
	return strings.Join(strings.Fields(fmt.Sprintf("%s: %s %s", label, d.Kind, d.VM)), " ")
}

func (m *mailer) compose(d NotificationPayload) []byte {
	subject := fmt.Sprintf("[%s] %s", d.Node, mailTitle(d))
	if d.folded > 0 && !isHostAlarm(d) {
		subject += fmt.Sprintf(" and %d more", d.folded)
	}
	var to []string
	for _, address := range m.to {
		to = append(to, address.String())
	}
	var message bytes.Buffer
	id := sha256.Sum256([]byte(d.Node + d.ID))
	fmt.Fprintf(&message, "From: %s\nTo: %s\nSubject: %s\nDate: %s\nMessage-ID: <%x%s>\nAuto-Submitted: auto-generated\n", m.from, strings.Join(to, ",\n "),
		mime.QEncoding.Encode("utf-8", subject), time.Now().Format(time.RFC1123Z), id[:16], m.from.Address[strings.LastIndex(m.from.Address, "@"):])
	message.WriteString("MIME-Version: 1.0\nContent-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: quoted-printable\n\n")
	text := quotedprintable.NewWriter(&message)
	fmt.Fprintf(text, "%s\n\nNode %s, %s.\n", d.Message, d.Node, d.Time)
	if d.Repeated+d.Dropped > 0 {
		fmt.Fprintf(text, "Not sent before this message: %d equal events, and %d that were lost.\n", d.Repeated, d.Dropped)
	}
	if d.State == AlarmOn {
		fmt.Fprintf(text, "What to do: /usr/share/doc/vmctl/docs/reference/alarms.md, under %s.\n", d.Kind)
	}
	_ = text.Close() // writes to a bytes.Buffer cannot fail
	return message.Bytes()
}
