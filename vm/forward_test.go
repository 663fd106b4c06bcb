package vm

import "testing"

func FuzzParse(f *testing.F) {
	for _, text := range []string{"tcp:127.0.0.1:8080:80", "udp:0.0.0.0:53:53", "tcp::1:2", "tcp:[::1]:1:2"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		port, err := parsePortForward(text)
		if err != nil {
			return
		}
		if port.Guest == 0 || port.Host.Port() == 0 || !port.Host.Addr().Is4() {
			t.Errorf("%q gave %+v", text, port)
		}
	})
}
