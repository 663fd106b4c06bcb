package main

import (
	"errors"
	"net"
	"time"
)

// startDatagrams starts sending rate datagrams per second to an address, until the guest shuts
// down.
func startDatagrams(to string, rate int) error {
	addr, err := net.ResolveUDPAddr("udp4", to)
	if err != nil || rate <= 0 {
		return errors.Join(errors.New("talk needs an address and a rate"), err)
	}
	conn, err := net.ListenUDP("udp4", nil) // a connected socket would fail if nothing listens there
	if err != nil {
		return err
	}
	go func() {
		for range time.Tick(time.Second / time.Duration(rate)) {
			_, _ = conn.WriteToUDP([]byte("here"), addr)
		}
	}()
	return nil
}
