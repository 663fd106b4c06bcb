package main

import (
	"context"
	"errors"
	"io"
	"net"
)

// proxyConfig holds the Unix socket that the proxy listens on and the TCP address that it forwards
// to.
type proxyConfig struct{ From, To string }

// runProxy forwards bytes between QEMU and the mirror target, in the position that vmctl's primary
// occupies. It adds no encryption, ordering or deadlines, so it shows the baseline cost of an extra
// process in the data path.
func runProxy(ctx context.Context) error {
	var config proxyConfig
	ctx, err := readConfig(ctx, &config)
	if err != nil {
		return err
	}
	listener, err := net.Listen("unix", config.From)
	if err != nil {
		return err
	}
	defer listener.Close()
	if err := reportReady("listens"); err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, func() { listener.Close() })
	defer stop()
	near, err := listener.Accept()
	if err != nil {
		return err
	}
	defer near.Close()
	far, err := net.Dial("tcp", config.To)
	if err != nil {
		return err
	}
	defer far.Close()
	defer context.AfterFunc(ctx, func() { near.Close(); far.Close() })() // the proxy is stopped before QEMU
	done := make(chan error, 2)
	for _, direction := range [][2]net.Conn{{near, far}, {far, near}} {
		go func() { done <- forward(direction[0], direction[1]) }()
	}
	err = <-done // when QEMU disconnects, both directions end
	if ctx.Err() != nil {
		return ignoreClosed(<-done)
	}
	return errors.Join(err, ignoreClosed(near.Close()), ignoreClosed(far.Close()), ignoreClosed(<-done)) // the stop may have closed them meanwhile
}

// forward copies through a user-space buffer, because io.Copy would use splice.
func forward(from, to net.Conn) error {
	buf := make([]byte, 256<<10)
	for {
		n, err := from.Read(buf)
		if n > 0 {
			if _, err := to.Write(buf[:n]); err != nil {
				return err
			}
		}
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
	}
}

func ignoreClosed(err error) error {
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}
