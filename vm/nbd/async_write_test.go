package nbd

import (
	"bytes"
	"errors"
	"syscall"
	"testing"
	"time"
)

// piece is one part of a write that was submitted to an asyncDevice.
type piece struct {
	off  int64
	data []byte
	done func(error)
}

// asyncDevice is an AsyncWriter whose writes complete when the test calls done.
type asyncDevice struct {
	*memDevice
	started chan piece
}

func newAsyncDevice(size int) *asyncDevice {
	return &asyncDevice{&memDevice{bytes: make([]byte, size)}, make(chan piece, 16)}
}

func (s *asyncDevice) StartWrite(p []byte, off int64, done func(error)) {
	s.started <- piece{off, p, done}
}

func (s *asyncDevice) next(t *testing.T) piece {
	t.Helper()
	select {
	case p := <-s.started:
		return p
	case <-time.After(5 * time.Second):
		t.Fatal("no write reached the device")
		return piece{}
	}
}

func TestLongWriteIsSubmittedWhileReceived(t *testing.T) {
	const size = 2*pieceSize + 100
	for name, c := range map[string]struct {
		fail error // result of the second piece
		want syscall.Errno
	}{"good": {}, "failed": {syscall.ENOSPC, syscall.ENOSPC}} {
		t.Run(name, func(t *testing.T) {
			disk := newAsyncDevice(1 << 20)
			conn := session(t, serve(t, map[string]Export{"d": {Device: disk}}))
			openExport(t, conn)
			data := pattern(size, 3)
			sendRequest(t, conn, request{kind: cmdWrite, handle: 7, offset: 512, length: size}, data[:pieceSize])
			pieces := []piece{disk.next(t)} // submitted before the rest is sent
			if _, err := conn.Write(data[pieceSize:]); err != nil {
				t.Fatal(err)
			}
			pieces = append(pieces, disk.next(t), disk.next(t))
			var got []byte
			for _, p := range pieces {
				if p.off != 512+int64(len(got)) {
					t.Errorf("a piece at %d, want %d", p.off, 512+len(got))
				}
				got = append(got, p.data...)
			}
			if !bytes.Equal(got, data) {
				t.Error("the pieces differ from the written data")
			}
			pieces[1].done(c.fail)
			pieces[2].done(nil)
			if err := conn.SetReadDeadline(time.Now().Add(50 * time.Millisecond)); err != nil {
				t.Fatal(err)
			}
			if _, err := conn.Read(make([]byte, 1)); !isTimeout(err) {
				t.Fatalf("the reply was sent before the last piece was stored: %v", err)
			}
			if err := conn.SetReadDeadline(time.Time{}); err != nil {
				t.Fatal(err)
			}
			pieces[0].done(nil)
			if handle, errCode, _ := readSimpleReply(t, conn, 0); handle != 7 || syscall.Errno(errCode) != c.want {
				t.Errorf("handle %d, error %v, want %v", handle, syscall.Errno(errCode), c.want)
			}
		})
	}
}

func TestAsyncHangupSendsNoReply(t *testing.T) {
	disk := newAsyncDevice(1 << 20)
	conn := session(t, serve(t, map[string]Export{"d": {Device: disk}}))
	openExport(t, conn)
	sendRequest(t, conn, request{kind: cmdWrite, length: 3}, []byte("abc"))
	disk.next(t).done(ErrCloseWithoutReply)
	if n, err := conn.Read(make([]byte, 16)); n != 0 || err == nil {
		t.Fatalf("read %d bytes, %v; want the end of the connection", n, err)
	}
}

// TestExclusiveWaitsForTruncatedWrite checks that the next connection's writes wait for the
// in-flight piece of a truncated write.
func TestExclusiveWaitsForTruncatedWrite(t *testing.T) {
	disk := newAsyncDevice(1 << 20)
	path := serve(t, map[string]Export{"d": {Device: disk, Exclusive: true}})
	first := session(t, path)
	openExport(t, first)
	sendRequest(t, first, request{kind: cmdWrite, length: 2 * pieceSize}, make([]byte, pieceSize+1))
	cut := disk.next(t)
	first.Close()
	second := session(t, path)
	openExport(t, second)
	sendRequest(t, second, request{kind: cmdWrite, handle: 2, length: 3}, []byte("new"))
	select {
	case <-disk.started:
		t.Fatal("a write of the second connection began before the first one's had ended")
	case <-time.After(50 * time.Millisecond):
	}
	cut.done(errors.New("whatever"))
	disk.next(t).done(nil)
	if handle, errCode, _ := readSimpleReply(t, second, 0); handle != 2 || errCode != 0 {
		t.Errorf("handle %d, error %d", handle, errCode)
	}
}

// TestOnlyPlainWritesAreAsync checks that FUA, out-of-range and read-only writes take the
// synchronous path.
func TestOnlyPlainWritesAreAsync(t *testing.T) {
	disk := newAsyncDevice(4096)
	path := serve(t, map[string]Export{"d": {Device: disk}, "r": {Device: disk, ReadOnly: true}})
	conn := session(t, path)
	openExport(t, conn)
	sendRequest(t, conn, request{kind: cmdWrite, flags: cmdFlagFUA, length: 3}, []byte("abc"))
	if _, errCode, _ := readSimpleReply(t, conn, 0); errCode != 0 || !disk.locked(func() bool { return disk.flushes == 1 && string(disk.bytes[:3]) == "abc" }) {
		t.Errorf("a FUA write: error %d, or not stored and flushed", errCode)
	}
	sendRequest(t, conn, request{kind: cmdWrite, offset: 4095, length: 3}, []byte("abc"))
	if _, errCode, _ := readSimpleReply(t, conn, 0); syscall.Errno(errCode) != syscall.ENOSPC {
		t.Errorf("a write across the end: error %d", errCode)
	}
	readOnly := session(t, path)
	client := &Client{conn: readOnly}
	if err := client.open("r"); err != nil {
		t.Fatal(err)
	}
	sendRequest(t, readOnly, request{kind: cmdWrite, length: 3}, []byte("xyz"))
	if _, errCode, _ := readSimpleReply(t, readOnly, 0); syscall.Errno(errCode) != syscall.EPERM {
		t.Errorf("a write to a read-only export: error %d", errCode)
	}
	if len(disk.started) != 0 {
		t.Error("a refused write reached the device")
	}
}
