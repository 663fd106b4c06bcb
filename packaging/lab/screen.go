package lab

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
)

// Screenshot is a screenshot of a guest, row by row at 32 bits per pixel.
type Screenshot struct {
	Width, Height int
	Pixels        []byte
}

// ColourCount returns the number of distinct colours on the screen.
func (s Screenshot) ColourCount() int {
	seen := map[[4]byte]bool{}
	for at := 0; at+4 <= len(s.Pixels); at += 4 {
		seen[[4]byte(s.Pixels[at:])] = true
	}
	return len(seen)
}

// CaptureScreen connects to a VNC socket as a viewer and reads the whole framebuffer (RFC 6143, no
// authentication, raw encoding).
func CaptureScreen(ctx context.Context, vncSocket string) (s Screenshot, err error) {
	var dialer net.Dialer
	conn, err := dialer.DialContext(ctx, "unix", vncSocket)
	if err != nil {
		return s, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if s, err = readScreen(conn); err != nil {
		err = fmt.Errorf("look at the screen: %w", errors.Join(err, ctx.Err()))
	}
	return s, err
}

func readScreen(conn net.Conn) (s Screenshot, err error) {
	read := func(n int) []byte {
		data := make([]byte, n)
		if err == nil {
			_, err = io.ReadFull(conn, data)
		}
		return data
	}
	write := func(data ...byte) {
		if err == nil {
			_, err = conn.Write(data)
		}
	}
	readUint16 := func() int { return int(binary.BigEndian.Uint16(read(2))) }
	hello := read(12)
	write(hello...)
	read(int(read(1)[0])) // security types
	write(1)              // security type None
	read(4)               // SecurityResult
	write(1)              // ClientInit: shared session
	s.Width, s.Height = readUint16(), readUint16()
	format := read(16)
	read(int(binary.BigEndian.Uint32(read(4)))) // desktop name
	if err == nil && format[0] != 32 {
		err = fmt.Errorf("%d bits a pixel", format[0])
	}
	write(2, 0, 0, 1, 0, 0, 0, 0) // SetEncodings: raw only
	write(3, 0, 0, 0, 0, 0, byte(s.Width>>8), byte(s.Width), byte(s.Height>>8), byte(s.Height))
	s.Pixels = make([]byte, s.Width*s.Height*4)
	for remaining := s.Width * s.Height; remaining > 0 && err == nil; {
		if kind := read(2)[0]; kind != 0 && err == nil {
			return s, fmt.Errorf("message %d", kind)
		}
		for rectangles := readUint16(); rectangles > 0 && err == nil; rectangles-- {
			x, y, w, h := readUint16(), readUint16(), readUint16(), readUint16()
			if encoding := binary.BigEndian.Uint32(read(4)); encoding != 0 || x+w > s.Width || y+h > s.Height {
				return s, errors.Join(err, fmt.Errorf("%dx%d pixels at %d,%d in encoding %d", w, h, x, y, encoding))
			}
			for row := y; row < y+h; row++ {
				copy(s.Pixels[(row*s.Width+x)*4:], read(w*4))
			}
			remaining -= w * h
		}
	}
	return s, err
}
