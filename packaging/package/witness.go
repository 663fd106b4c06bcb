package packages

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
)

// WitnessArchitectures lists Debian's names of the architectures for which the witness is built.
var WitnessArchitectures = []string{"amd64", "arm64", "armhf"}

// witnessTargets has the names that the tools use. armhf is built for ARMv6, as on Raspberry Pi OS.
var witnessTargets = map[string]struct{ goarch, nfpm, rpm string }{
	"amd64": {"amd64", "amd64", "x86_64"}, "arm64": {"arm64", "arm64", "aarch64"}, "armhf": {"arm", "arm7", "armv7hl"},
}

var witnessFiles = []string{
	"LICENSE", "packaging/systemd/vmctl-witness.service", "packaging/package/files/copyright",
	"packaging/package/scripts/witness-postinst", "packaging/package/scripts/witness-prerm", "packaging/package/scripts/witness-posttrans",
	"packaging/package/nfpm-witness.yaml",
}

// BuildWitness builds the witness for one of WitnessArchitectures, as a .deb, an .rpm and a bare binary.
func BuildWitness(ctx context.Context, opts BuildOptions, architecture string) (p BuildResult, err error) {
	target, known := witnessTargets[architecture]
	if !known {
		return p, fmt.Errorf("build the witness for %q: use one of %q", architecture, WitnessArchitectures)
	}
	p, stage, date, err := prepareBuild(ctx, &opts, witnessFiles)
	if stage != "" {
		defer os.RemoveAll(stage)
	}
	if err != nil {
		return p, err
	}
	p.Deb = filepath.Join(opts.OutputDir, "vmctl-witness_"+p.Version+"_"+architecture+".deb")
	p.RPM = filepath.Join(opts.OutputDir, "vmctl-witness-"+p.Version+"-1."+target.rpm+".rpm")
	p.Binary = filepath.Join(opts.OutputDir, "vmctl-witness-linux-"+architecture)
	program := filepath.Join(stage, "vmctl")
	if err := compile(ctx, opts, program, "./packaging/witness", "GOARCH="+target.goarch, "GOARM=6"); err != nil {
		return p, err
	}
	if err := copyFile(program, p.Binary, 0o755); err != nil {
		return p, err
	}
	return p, runPackager(ctx, opts, stage, date, p, "nfpm-witness.yaml", "ARCH="+target.nfpm)
}
