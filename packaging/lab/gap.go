package lab

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sys/unix"
)

// GuestStatusUDPAddr returns the UDP address to which a test guest reports its progress several
// times a second.
func GuestStatusUDPAddr() string { return fmt.Sprintf("%s:%d", SwitchAddr, recordPort) }

// MeasureGuestResumeTime calls interruptGuest, which must interrupt and resume the guest on h, and
// returns when the guest resumed. The guest sends UDP status datagrams continuously, so the result
// is the arrival time of the datagram that ends the longest silence.
func (l *Lab) MeasureGuestResumeTime(ctx context.Context, h *Host, timeout time.Duration, interruptGuest func() error) (resumedAt time.Time, err error) {
	fd, err := l.sniff("p" + h.Name)
	if err != nil {
		return resumedAt, err
	}
	defer unix.Close(fd)
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	last, longest, packet := time.Now(), time.Duration(0), make([]byte, 4096)
	done := make(chan error, 1)
	go func() { done <- interruptGuest() }()
	for ctx.Err() == nil {
		n, _, err := unix.Recvfrom(fd, packet, 0)
		if err != nil || recordPayload(packet[:n]) == nil {
			continue
		}
		now := time.Now()
		if now.Sub(last) > longest {
			resumedAt, longest = now, now.Sub(last)
		}
		last = now
		select {
		case err := <-done:
			return resumedAt, err
		default:
		}
	}
	if err := <-done; err != nil {
		return resumedAt, err
	}
	return resumedAt, fmt.Errorf("the guest on host %s says nothing: %w", h.Name, ctx.Err())
}
