package site_test

import (
	"strings"
	"testing"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
)

func TestImageStaysOffUnencryptedHosts(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A)
		const text = "secret-image"
		content := text + strings.Repeat("\x00", 1<<20-len(text))
		_, err := s.A.Client.UploadImage(t.Context(), "base.raw", int64(len(content)), strings.NewReader(content))
		s.Must(err)

		const create = "vmctl --node b vm create web --memory 64M --protection none "
		wantConsentAsked(s.B, create+"--disk image=base.raw")
		clitest.MustRun(s.B, create+"--disk 1M")
		const add = "vmctl vm disk add web image=base.raw"
		wantConsentAsked(s.B, add)
		wantOnDrive(s.B, false, text)

		clitest.MustRun(s.B, "vmctl vm set web --allow-unencrypted")
		clitest.Run(s.B, add) // these hosts have no qemu-img, which would read the copy
		wantOnDrive(s.B, true, text)
	})
}
