package convert

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
)

func mustParse(t *testing.T, name, text string) SourceGuest {
	t.Helper()
	g, err := ParseVMDescription(name, []byte(text))
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return g
}

func TestNestedVApp(t *testing.T) {
	system := func(id string) string {
		return fmt.Sprintf(`<VirtualSystem id="%[1]s"><VirtualHardwareSection><Item><ResourceType>17</ResourceType>`+
			`<HostResource>ovf:/file/%[1]s</HostResource></Item></VirtualHardwareSection></VirtualSystem>`, id)
	}
	vApp := func(content string) string {
		return "<VirtualSystemCollection>" + content + "</VirtualSystemCollection>"
	}
	ovf := func(content string) []byte {
		return []byte(`<Envelope><References><File id="web" href="web.vmdk"/><File id="db" href="db.vmdk"/></References>` + content + "</Envelope>")
	}
	both := ovf(vApp(system("web") + vApp(vApp(system("db")))))
	for _, which := range []string{"", "mail"} {
		if _, err := ParseVAppGuest("a.ovf", both, which); !errors.Is(err, ErrSelectGuest) || !strings.Contains(err.Error(), `"web", "db"`) {
			t.Errorf("guest %q: %v", which, err)
		}
	}
	g, err := ParseVAppGuest("a.ovf", both, "db")
	if err != nil || g.Disks[0].File != "db.vmdk" || !slices.Equal(g.OmittedFeatures, []string{`the other guests of the vApp ("web")`}) {
		t.Errorf("db: %+v, %v", g, err)
	}
	if g, err := ParseVMDescription("a.ovf", ovf(vApp(vApp(system("db"))))); err != nil || g.Name != "db" {
		t.Errorf("one nested guest: %+v, %v", g, err)
	}
	if g, err := ParseVAppGuest("a.ovf", ovf(vApp(system("db")+vApp(system("db")))), "#2"); err != nil || len(g.OmittedFeatures) != 1 {
		t.Errorf("guests with the same name: %+v, %v", g, err)
	}
}

func TestCodePages(t *testing.T) {
	for _, test := range []struct{ codePage, written, want string }{
		{"windows-1252", "B\xfcro \x80", "Büro €"},
		{"windows-1252", "B|FCro", "Büro"},
		{"UTF-8", "Büro", "Büro"},
		{"windows-1251", "\xf1\xea\xeb\xe0\xe4", "склад"},
		{"Shift_JIS", "\x95\x5c\x83\x7cAB", "表ポAB"}, // second bytes that are \ and |
		{"GBK", "\xd2\xbb", "一"},                    // also valid as UTF-8
		{"windows-949-2000", "\xc7\xd1", "한"},
		{"", "Büro", "Büro"},
	} {
		g := mustParse(t, "a.vmx", fmt.Sprintf(".encoding = \"%s\"\r\nconfig.version = \"8\"\r\nscsi0:0.fileName = \"%s\"\r\n", test.codePage, test.written))
		if got := g.Disks[0].File; got != test.want {
			t.Errorf("%s: %q, want %q", test.codePage, got, test.want)
		}
	}
	for codePage, want := range map[string]string{
		"unheard-of": `the code page "unheard-of" is not known`,
		"":           "line 2 is not valid utf-8",
		"UTF-8":      "line 2 is not valid utf-8",
		"Shift_JIS":  "line 2 is not valid shift_jis",
	} {
		_, err := ParseVMDescription("a.vmx", []byte(".encoding = \""+codePage+"\"\nconfig.version = \"\xfc\"\n"))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v; want %s", codePage, err, want)
		}
	}
	if g := mustParse(t, "a.xml", "<?xml version='1.0' encoding='windows-1252'?><domain><name>\x80</name></domain>"); g.Name != "€" {
		t.Errorf("XML: %q", g.Name)
	}
}

// An editor converts a file without updating its declaration.
func TestByteOrderMarkOutranksDeclaration(t *testing.T) {
	for name, text := range map[string]string{
		"a.vmx":  ".encoding = \"GBK\"\r\nconfig.version = \"8\"\r\ndisplayName = \"Büro\"\r\n",
		"a.xml":  "<?xml version='1.0' encoding='windows-1252'?>\r\n<domain><name>Büro</name></domain>",
		"b.xml":  "<?xml version='1.0' encoding='UTF-16'?>\r\n<domain><name>Büro</name></domain>",
		"a.conf": "name: Büro\r\ncores: 1\r\n",
	} {
		for _, savedAs := range []encoding.Encoding{unicode.UTF8BOM, unicode.UTF16(unicode.LittleEndian, unicode.UseBOM)} {
			saved, err := savedAs.NewEncoder().String(text)
			if err != nil {
				t.Fatal(err)
			}
			if g := mustParse(t, name, saved); g.Name != "Büro" {
				t.Errorf("%s in %v: %q", name, savedAs, g.Name)
			}
		}
	}

	if g := mustParse(t, "a.xml", "<?xml version='1.0' encoding='utf-16'?><domain><name>Büro</name></domain>"); g.Name != "Büro" {
		t.Errorf("UTF-8 as .NET declares it: %q", g.Name)
	}
}

func TestWindowsUnderLibvirt(t *testing.T) {
	const debian = `<metadata><libosinfo><os id="http://debian.org/debian/12"/></libosinfo></metadata>`
	for elements, want := range map[string]bool{
		`<features><hyperv/></features>`:                                        true,
		`<clock offset="utc"><timer name="hypervclock" present="yes"/></clock>`: true,
		`<clock offset="localtime"/>`:                                           true,
		`<clock offset="variable" basis="localtime"/>`:                          true,
		`<clock offset="utc"><timer name="hypervclock" present="no"/></clock>`:  false,
		debian + `<features><hyperv/></features>`:                               false,
	} {
		if g := mustParse(t, "a.xml", "<domain>"+elements+"</domain>"); g.IsWindows() != want || (len(g.Notes) > 0) != want {
			t.Errorf("%s: Windows is %v, notes %q", elements, g.IsWindows(), g.Notes)
		}
	}
	if g := mustParse(t, "a.xml", "<domain>"+debian+`<clock offset="localtime"/></domain>`); len(g.Notes) != 1 || !strings.Contains(g.Notes[0], "UTC") {
		t.Errorf("Linux in local time: notes %q", g.Notes)
	}
}

// TestDiskOrder checks that the disks of each format come out in the order a, b, c. A star marks
// the boot disk.
func TestDiskOrder(t *testing.T) {
	libvirt := func(disks ...string) string {
		return "<domain><devices><disk>" + strings.Join(disks, "</disk><disk>") + "</disk></devices></domain>"
	}
	item := func(id, kind int, rest string) string {
		return fmt.Sprintf("<Item><InstanceID>%d</InstanceID><ResourceType>%d</ResourceType>%s</Item>", id, kind, rest)
	}
	onController := func(id, parent int, file string) string {
		return item(id, 17, fmt.Sprintf("<Parent>%d</Parent><HostResource>/file/%s</HostResource>", parent, file))
	}
	for _, test := range []struct{ name, text, want string }{
		{"a.conf", "boot: order=virtio0\nscsi1: c\nvirtio10: b\nvirtio0: a\n", "a*bc"},
		{"a.conf", "boot: order=scsi0\nscsi0: b\nvirtio1: a\nscsi2: c\n", "ab*c"},
		{"a.conf", "boot: order=sata0\nide0: c\nsata0: a\nsata1: b\n", "a*bc"},
		{"a.vmx", "config.version=8\nide0:0.fileName=\"c\"\nscsi1:0.fileName=\"b\"\nscsi0:0.fileName=\"a\"\n", "a*bc"},
		{"a.xml", libvirt(`<source file="c"/><target dev="vdaa"/>`, `<source file="b"/><target dev="vdb"/>`, `<source file="a"/><target dev="vda"/>`), "a*bc"},
		{"a.xml", libvirt(`<source file="b"/><target dev="sda" bus="scsi"/>`, `<source file="a"/><target dev="vda" bus="virtio"/>`), "ab*"},
		{"a.xml", libvirt(
			`<source file="b"/><target dev="vda"/><address slot="0x0a"/><boot order="1"/>`,
			`<source file="a"/><target dev="vdb"/><address slot="0x07"/>`,
		), "ab*"},
		{"a.ovf", `<Envelope><References><File id="a" href="a"/><File id="b" href="b"/><File id="c" href="c"/></References>` +
			`<VirtualSystem><VirtualHardwareSection>` +
			item(1, 5, "") + item(2, 6, "<Address>1</Address>") + item(3, 6, "<Address>0</Address>") +
			onController(4, 1, "c") + onController(5, 2, "b") + onController(6, 3, "a") +
			`</VirtualHardwareSection><BootOrderSection type="disk" instanceId="6"/></VirtualSystem></Envelope>`, "a*bc"},
	} {
		g, got := mustParse(t, test.name, test.text), ""
		for i, d := range g.Disks {
			if got += d.File; i == g.BootDisk {
				got += "*"
			}
		}
		if got != test.want {
			t.Errorf("%s: %s, want %s", test.text, got, test.want)
		}
	}
}

func TestVirtualBoxSnapshots(t *testing.T) {
	hardware := func(memory int, disk string) string {
		return fmt.Sprintf(`<Hardware><Memory RAMSize="%d"/><StorageControllers><StorageController type="AHCI">`+
			`<AttachedDevice type="HardDisk"><Image uuid="%s"/></AttachedDevice>`+
			`</StorageController></StorageControllers></Hardware>`, memory, disk)
	}
	g := mustParse(t, "a.vbox", `<VirtualBox><Machine stateFile="a.sav"><MediaRegistry><HardDisks>
		<HardDisk uuid="0" location="base"><HardDisk uuid="1" location="first">
		<HardDisk uuid="2" location="branch"/><HardDisk uuid="3" location="current"/></HardDisk></HardDisk></HardDisks></MediaRegistry>
		<Snapshot>`+hardware(64, "0")+`</Snapshot>`+hardware(128, "3")+`</Machine></VirtualBox>`)
	if len(g.Disks) != 1 || !slices.Equal(g.Disks[0].BackingChain(), []string{"current", "first", "base"}) ||
		g.Memory != 128<<20 || !slices.Equal(g.OmittedFeatures, []string{omittedMemory, omittedSnapshots}) {
		t.Errorf("got %+v", g)
	}
}

// TestParseIsLinear checks that allocations grow linearly, by parsing n and 8n copies of an element
// in each format.
func TestParseIsLinear(t *testing.T) {
	for _, test := range []struct{ name, begin, each, end string }{
		{"a.vmx", "config.version=8\n", "scsi0:%d.fileName=\"a\"\n", ""},
		{"a.conf", "cores: 1\n", "unused%d: a\n", ""},
		{"a.xml", "", "<?xml version='1.0' encoding='latin1'?><!--\xfc%d-->", "<domain/>"},
		{"a.xml", "<domain><devices>", "<interface><mac address='%d'/></interface>", "</devices></domain>"},
		{"a.ovf", "<Envelope>", "<VirtualSystemCollection><VirtualSystem id='%d'/></VirtualSystemCollection>", "</Envelope>"},
		{"a.vbox", "<VirtualBox><Machine><MediaRegistry><HardDisks>", "<HardDisk uuid='%d'/>", "</HardDisks></MediaRegistry></Machine></VirtualBox>"},
	} {
		allocated := func(n int) uint64 {
			text := []byte(test.begin)
			for i := range n {
				text = fmt.Appendf(text, test.each, i)
			}
			text = append(text, test.end...)
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			_, _ = ParseVMDescription(test.name, text) // rejected input counts too
			runtime.ReadMemStats(&after)
			return after.TotalAlloc - before.TotalAlloc
		}
		if small, large := allocated(500), allocated(4000); large > 24*small {
			t.Errorf("%s: allocated %d bytes for 500 elements, %d for 4,000", test.each, small, large)
		}
	}
}

func FuzzParse(f *testing.F) {
	paths, _ := filepath.Glob("testdata/*.*")
	for _, path := range paths {
		data, err := os.ReadFile(path)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(filepath.Ext(path), data)
	}
	f.Fuzz(func(t *testing.T, name string, data []byte) {
		g, err := ParseVMDescription(name, data)
		if err != nil && !errors.Is(err, errBadDescription) || err == nil && len(g.Disks) > 0 && g.BootDisk >= len(g.Disks) {
			t.Errorf("got %+v, %v", g, err)
		}
	})
}
