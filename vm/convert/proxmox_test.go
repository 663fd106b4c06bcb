package convert

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"vmctl/store/needtest"
	"vmctl/vm/disk"
)

func TestNamesKeepTheirLetters(t *testing.T) {
	for name, want := range map[string]string{
		"Crêperie Noël": "creperie-noel", "Cre\u0302perie Noe\u0308l": "creperie-noel", "Bu\u0308ro": "buero", "Łódź Tromsø": "lodz-tromso", "İzmir": "izmir",
	} {
		if got := SanitizeGuestName(name); got != want {
			t.Errorf("%s is named %s, want %s", name, got, want)
		}
	}
}

func TestUnreadableNumbersAreRefused(t *testing.T) {
	for _, c := range [][3]string{
		{"1.conf", "memory: 4G", "memory"}, {"1.conf", "cores: 1.5", "cores"}, {"1.conf", "cores: 1\nnet0: virtio,tag=1O", "net0 tag"},
		{"a.vmx", "config.version = 8\nmemsize = 4,096", "memsize"}, {"a.xml", "<domain type='kvm'><name>a</name><vcpu>two</vcpu></domain>", "vcpu"},
	} {
		if _, err := ParseVMDescription(c[0], []byte(c[1])); !strings.Contains(fmt.Sprint(err), c[2]+": ") {
			t.Errorf("%q: got %v", c[1], err)
		}
	}
}

func TestRestOfABootOrderIsListed(t *testing.T) {
	const devices = "\nscsi0: a\nscsi1: b\nide2: none,media=cdrom\nnet0: virtio,bridge=br0"
	libvirtDisk := func(name string, order int) string {
		return fmt.Sprintf(`<disk><source file="%s"/><target dev="%[1]s"/><boot order="%d"/></disk>`, name, order)
	}

	for _, test := range []struct{ file, text, want string }{
		{"1.conf", "boot: order=ide2;scsi1" + devices, ""},
		{"1.conf", "boot: order=net0" + devices, "booting from net0"},
		{"1.conf", "boot: order=net0;scsi1;ide2;scsi0" + devices, "booting from net0 or scsi0"},
		{"1.conf", "boot: ncd" + devices, "booting from the network"},
		{"a.xml", "<domain><vcpu>1</vcpu><devices>" + libvirtDisk("vda", 2) + libvirtDisk("vdb", 1) + "</devices></domain>", "booting from vda"},
	} {
		g, err := ParseVMDescription(test.file, []byte(test.text))
		got := ""
		for _, phrase := range g.OmittedFeatures {
			if strings.HasPrefix(phrase, "booting") {
				got += phrase
			}
		}
		if err != nil || got != test.want {
			t.Errorf("%q lists %q, want %q: %v", test.text, got, test.want, err)
		}
	}
}

func TestProxmoxTemplateOnTwoStorages(t *testing.T) {
	g, err := ParseVMDescription("1.conf", []byte("cores: 1\ntemplate: 1\nballoon: 512\ntags: a\nscsi0: ssd:base-1-disk-0\nscsi1: hdd:base-1-disk-0"))
	if err != nil || !g.IsTemplate || g.Disks[0].File == g.Disks[1].File || fmt.Sprint(g.OmittedFeatures, g.Tags) != "["+omittedBalloon+"] [a]" {
		t.Errorf("got %+v, %v", g, err)
	}
}

// TestProxmoxVolumeWithANamesake covers a guest whose disk was moved to the storage tank, and left a copy behind.
func TestProxmoxVolumeWithANamesake(t *testing.T) {
	for _, key := range []string{"unused0", "efidisk0", "tpmstate0"} {
		own, volumes := t.TempDir(), t.TempDir()
		description := []byte("cores: 1\nscsi0: tank:vm-1-disk-0\n" + key + ": local:vm-1-disk-0")
		g, err := ParseVMDescription("1.conf", description)
		err = errors.Join(err, os.WriteFile(own+"/1.conf", description, 0o600), os.WriteFile(volumes+"/vm-1-disk-0", make([]byte, 512), 0o600))
		source, openErr := OpenImportSource(t.Context(), own+"/1.conf", volumes)
		if err := errors.Join(err, openErr); err != nil {
			t.Fatal(err)
		}
		if image, err := source.ResolveDisk(g.Disks[0]); !strings.Contains(fmt.Sprint(err), "tank/vm-1-disk-0") {
			t.Errorf("beside %s, the disk is read from %s (error: %v)", key, image.Path, err)
		}
		err = errors.Join(os.Mkdir(volumes+"/tank", 0o700), os.WriteFile(volumes+"/tank/vm-1-disk-0", make([]byte, 512), 0o600))
		if image, resolveErr := source.ResolveDisk(g.Disks[0]); !strings.HasSuffix(image.Path, "/tank/vm-1-disk-0") {
			t.Errorf("beside %s, the disk is read from %s (error: %v)", key, image.Path, errors.Join(err, resolveErr))
		}
	}
}

func TestProxmoxVolumeOnABlockDevice(t *testing.T) {
	needtest.Root(t)
	needtest.QEMU(t)
	needtest.Programs(t, "losetup")
	needtest.Files(t, "/dev/loop-control")
	check := func(errs ...error) {
		if t.Helper(); errors.Join(errs...) != nil {
			t.Fatal(errs)
		}
	}
	own, volumes := t.TempDir(), t.TempDir()
	content := append([]byte("QFI\xfb"), bytes.Repeat([]byte("data"), 1<<18-1)...) // a guest can write any header
	check(os.WriteFile(own+"/backing", content, 0o600), os.WriteFile(own+"/1.conf", []byte("cores: 1"), 0o600), os.WriteFile(own+"/copy", make([]byte, 1<<20), 0o600))
	out, err := exec.Command("losetup", "--find", "--show", own+"/backing").Output()
	check(err)
	device := strings.TrimSpace(string(out))
	t.Cleanup(func() { check(exec.Command("losetup", "--detach", device).Run()) })
	check(os.Symlink(device, volumes+"/vm-1-disk-0"), os.Symlink(device, volumes+"/root"), os.Symlink(device, own+"/vm-1-disk-0"))
	resolve := func(path, diskDir, name string) (disk.SourceImage, error) {
		source, err := OpenImportSource(t.Context(), path, diskDir)
		check(err)
		return source.ResolveDisk(Disk{File: cmp.Or(name, source.StandaloneDiskName())})
	}
	for diskDir, name := range map[string]string{"": "vm-1-disk-0", own: "vm-1-disk-0", volumes: "root"} {
		if _, err := resolve(own+"/1.conf", diskDir, name); err == nil {
			t.Errorf("a description reaches the device %s in %q", name, diskDir)
		}
	}
	_, direct := resolve(device, "", "")
	image, err := resolve(own+"/1.conf", volumes, "base-9-disk-0/vm-1-disk-0")
	check(direct, err)
	converter := disk.UntrustedImageConverter{Path: "qemu-img"}
	_, err = converter.CheckAndMeasure(t.Context(), image)
	check(err, converter.CopyToRaw(t.Context(), image, own+"/copy", func(float64) {}), image.CheckUnchanged())
	if copied, _ := os.ReadFile(own + "/copy"); !bytes.Equal(copied, content) {
		t.Error("the copy differs")
	}
	if check(os.WriteFile(device, make([]byte, 4096), 0)); image.CheckUnchanged() == nil {
		t.Error("a write during the import goes unnoticed")
	}
}

func TestProxmoxDeviceOptions(t *testing.T) {
	g, err := ParseVMDescription("1.conf", []byte("cores: 1\ntemplate: yes\nscsi0: size=1G,volume=ssd:d,serial=7\nnet0: virtio=52:54:00:00:00:01,mtu=9000"))
	if err != nil || !g.IsTemplate || g.Disks[0].File != "d" || g.Disks[0].Serial != "7" || fmt.Sprint(g.OmittedFeatures) != "["+omittedMTU+"]" {
		t.Errorf("got %+v, %v", g, err)
	}
}

func TestProxmoxTPMWithoutAVersion(t *testing.T) {
	g, err := ParseVMDescription("1.conf", []byte("cores: 1\ntpmstate0: local:vm-1-disk-0"))
	if err != nil || g.Board.TPM || !strings.Contains(fmt.Sprint(g.OmittedFeatures), omittedOldTPM) {
		t.Errorf("got %+v, %v", g, err)
	}
}
