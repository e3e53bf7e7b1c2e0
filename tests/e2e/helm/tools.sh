# shellcheck shell=bash disable=SC2154 # scripts/lib.sh sets `tools`.
#
# Puts the programs of this suite on the PATH. scripts/suite.sh sources it while the network is still reachable.
# Debian's packages are only unpacked, so no service starts.

conda_install kubernetes coredns=1.8.4 docker-compose=2.29.7 etcd=3.4.16 kubernetes-{client,node,server}=1.34.3 \
  kubernetes-helm=4.2.0 minio-server=2025.01.20.14.49.07 || fail "micromamba is needed, to install Kubernetes"
debian_unpack containers catatonit containerd containernetworking-plugins docker.io iptables mmdebstrap nftables runc \
  umoci libdevmapper1.02.1 libedit2 libjansson4 libmnl0 libnftables1 libnftnl11 libxtables12 ||
  fail "Debian's packages cannot be downloaded: run apt-get update"

unpacked=$tools/containers/usr
libraries=$(echo "$unpacked"/lib/*-linux-gnu)
ln -sf iptables-nft "$unpacked/sbin/iptables"
export PATH=$tools/kubernetes/bin:$unpacked/bin:$unpacked/sbin:$PATH CNI_PATH=$unpacked/lib/cni
export LD_LIBRARY_PATH=$libraries:${libraries/\/usr\/lib\//\/lib\/} XTABLES_LIBDIR=$libraries/xtables

# Build a minimal Debian root file system, which test_docker.py uses in place of the Dockerfile's base images.
export DEBIAN_ROOT=$tools/bookworm.tar
if [ ! -e "$DEBIAN_ROOT" ]; then
  unshare --mount mmdebstrap --quiet --variant=apt --include=ca-certificates,passwd --format=tar bookworm "$DEBIAN_ROOT.partial"
  mv "$DEBIAN_ROOT.partial" "$DEBIAN_ROOT"
fi
