package host

import (
	"encoding/binary"
	"errors"
	"slices"
	"strings"
	"testing"
)

func TestCheckCPUCompatibility(t *testing.T) {
	const vendorIntel = "GenuineIntel"
	zero, one := uint32(0), uint32(1)
	words := func(subleaf *uint32, name string, bits uint32) []CPUIDFeatureWord {
		return []CPUIDFeatureWord{{EAX: 7, ECX: subleaf, Register: name, Features: bits}}
	}
	const avx2, unnamed = 1 << 5, 1 << 0
	saved := CPUID{Vendor: vendorIntel, Words: append(words(&zero, "EBX", avx2|unnamed), CPUIDFeatureWord{EAX: 1, Register: "EDX", Features: 1 << 28})}
	for name, test := range map[string]struct {
		here CPUID
		want string
	}{
		"equal":            {saved, ""},
		"more":             {CPUID{Vendor: vendorIntel, Words: words(&zero, "EBX", 0xff)}, ""},
		"a named feature":  {CPUID{Vendor: vendorIntel, Words: words(&zero, "EBX", unnamed)}, "has seen: avx2."},
		"another feature":  {CPUID{Vendor: vendorIntel, Words: words(&zero, "EBX", avx2)}, "0x1 of CPUID leaf 0x7 register EBX"},
		"another subleaf":  {CPUID{Vendor: vendorIntel, Words: words(&one, "EBX", 0xff)}, "avx2"},
		"another register": {CPUID{Vendor: vendorIntel, Words: words(&zero, "ECX", 0xff)}, "avx2"},
		"another vendor":   {CPUID{Vendor: "AuthenticAMD", Words: saved.Words}, "of GenuineIntel, and would find one of AuthenticAMD"},
	} {
		err := CheckCPUCompatibility(saved, test.here)
		if test.want == "" && err != nil || test.want != "" && (!errors.Is(err, ErrIncompatibleCPU) || !strings.Contains(err.Error(), test.want)) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if err := CheckCPUCompatibility(CPUID{Words: saved.Words}, saved); err != nil {
		t.Errorf("a CPUID without a vendor, as release 0.2.0 sends, was refused: %v", err)
	}
}

func TestSynICAddresses(t *testing.T) {
	section := func(event, message uint64) []byte {
		return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64([]byte(synicSection), 1), event), message)
	}
	state := slices.Concat([]byte("before"), section(0x5000, 0x6001), section(0x1_0000_7001, 0x8ff1), []byte(synicSection+"cut"))
	if got := synicAddresses(state); !slices.Equal(got, []int64{0x6000, 0x1_0000_7000, 0x8000}) {
		t.Errorf("got %#x", got)
	}
}

func TestPhysBits(t *testing.T) {
	if bits := PhysBits(); bits < 32 || bits > 57 {
		t.Errorf("this host reports %d physical address bits", bits)
	}
}
