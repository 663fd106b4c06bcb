package events

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// syslog is a sender that writes to journald if it is running, and to /dev/log otherwise.
type syslog struct {
	journal, devlog string // socket paths
	timeout         time.Duration
}

func newSyslog(t NotifyTarget) *syslog {
	return &syslog{journal: "/run/systemd/journal/socket", devlog: "/dev/log", timeout: t.timeout()}
}

func (s *syslog) name() string { return "syslog" }

// send opens a new connection for each delivery, because the log daemon may have restarted.
func (s *syslog) send(ctx context.Context, d NotificationPayload) error {
	err := s.write(ctx, "unixgram", s.journal, journalEntry(d))
	// Fall back to /dev/log if journald's socket is missing or has no listener.
	if errors.Is(err, os.ErrNotExist) || errors.Is(err, syscall.ECONNREFUSED) {
		err = s.write(ctx, "unixgram", s.devlog, rfc5424(d, os.Getpid()))
		if errors.Is(err, syscall.EPROTOTYPE) { // some daemons listen on a stream socket
			err = s.write(ctx, "unix", s.devlog, append(rfc5424(d, os.Getpid()), '\n'))
		}
	}
	return err
}

func (s *syslog) write(ctx context.Context, network, path string, message []byte) error {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, network, path)
	if err != nil {
		return fmt.Errorf("connect to the system log: %w", err)
	}
	defer conn.Close()
	// A write blocks if the daemon does not read. Closing the connection makes the write honor ctx.
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if _, err := conn.Write(message); err != nil {
		return fmt.Errorf("write to the system log: %w", err)
	}
	return nil
}

// syslogSeverity returns the syslog(3) severity level of a delivery.
func syslogSeverity(d NotificationPayload) int {
	switch {
	case d.State == AlarmOff:
		return 5 // notice
	case d.Severity == NotifySeverityAlarm:
		return 1 // alert
	case d.Severity == NotifySeverityWarning:
		return 4
	}
	return 6
}

const syslogFacility = 3 // daemon

// syslogMessage returns the human-readable text of a delivery.
func syslogMessage(d NotificationPayload) string {
	var b strings.Builder
	if d.VM != "" {
		b.WriteString(d.VM + ": ")
	}
	b.WriteString(d.Message)
	if d.Repeated > 0 {
		fmt.Fprintf(&b, " (and %d times more)", d.Repeated)
	}
	if d.Dropped > 0 {
		fmt.Fprintf(&b, " (%d notifications before this one were lost)", d.Dropped)
	}
	return b.String()
}

// syslogFields returns the fields of a delivery as name-value pairs.
func syslogFields(d NotificationPayload) [][2]string {
	return [][2]string{{"id", d.ID}, {"kind", d.Kind}, {"severity", d.Severity}, {"vm", d.VM}, {"node", d.Node}, {"time", d.Time},
		{"state", string(d.State)}, {"repeated", strconv.Itoa(d.Repeated)}, {"dropped", strconv.Itoa(d.Dropped)}}
}

var paramEscaper = strings.NewReplacer(`\`, `\\`, `"`, `\"`, `]`, `\]`)

// rfc5424 formats a delivery as an RFC 5424 message. The structured data ID uses enterprise number
// 32473, which RFC 5612 reserves for documentation, because vmctl has no number of its own.
func rfc5424(d NotificationPayload, pid int) []byte {
	var b bytes.Buffer
	fmt.Fprintf(&b, "<%d>1 %s %s vmctl %d %s [vmctl@32473", syslogFacility*8+syslogSeverity(d), d.Time, headerField(d.Node, 255), pid, headerField(d.Kind, 32))
	for _, pair := range syslogFields(d) {
		if pair[1] != "" {
			fmt.Fprintf(&b, ` %s="%s"`, pair[0], paramEscaper.Replace(pair[1]))
		}
	}
	b.WriteString("] \ufeff" + strings.ReplaceAll(syslogMessage(d), "\n", " "))
	return b.Bytes()
}

// headerField formats an RFC 5424 header field: at most limit printable ASCII characters, or "-" if
// there are none.
func headerField(value string, limit int) string {
	value = strings.Map(func(r rune) rune {
		if r <= ' ' || r > '~' {
			return -1
		}
		return r
	}, value)
	if value == "" {
		return "-"
	}
	return value[:min(len(value), limit)]
}

// journalEntry encodes a delivery in journald's native protocol.
func journalEntry(d NotificationPayload) []byte {
	var b bytes.Buffer
	field := func(name, value string) {
		b.WriteString(name)
		if !strings.Contains(value, "\n") {
			b.WriteString("=" + value + "\n")
			return
		}
		b.WriteByte('\n')
		_ = binary.Write(&b, binary.LittleEndian, uint64(len(value))) // writes to a bytes.Buffer cannot fail
		b.WriteString(value + "\n")
	}
	field("MESSAGE", syslogMessage(d))
	field("PRIORITY", strconv.Itoa(syslogSeverity(d)))
	field("SYSLOG_FACILITY", strconv.Itoa(syslogFacility))
	field("SYSLOG_IDENTIFIER", "vmctl")
	for _, pair := range syslogFields(d) {
		if pair[1] != "" {
			field("VMCTL_"+strings.ToUpper(pair[0]), pair[1])
		}
	}
	return b.Bytes()
}
