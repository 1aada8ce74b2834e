// CUDA kernels for the 10+4 code. A 32-bit word holds four field elements, and each thread processes 16 bytes of every shard.
//
// The field is GF(2^8) modulo 0x11d. The encoder uses the ten-multiplication form explained in erasure/src/kernel/generic.rs. Its
// constants are sums of a few powers of two, so each product is a few doublings, and each doubling absorbs one addition (Horner's
// method). Reconstruction uses coefficients computed on the host. Each coefficient bit is passed as an all-ones or all-zeros mask in
// the kernel parameters, which instructions can use directly as operands.
//
// The kernels compute no checksums, and use no shared memory or communication between threads. Every byte is read once and written
// once, with streaming loads and stores.
//
// Invariant: this file also compiles as C++ (on_host.cpp), and then computes the same bytes.

#define DATA_SHARDS 10
#define PARITY_SHARDS 4
#define TOTAL_SHARDS 14
#define STRIPES_MAX 24
#define THREADS 256
#define WORDS 4

typedef unsigned int word;

// Device addresses of a stripe's shards, and the shard length in 16-byte vectors. Unused shards are null.
struct Stripe {
    uint4 *shards[TOTAL_SHARDS];
    unsigned long long vector_count;
};

struct Batch {
    Stripe stripes[STRIPES_MAX];
};

// Computes the requested shards from ten source shards. masks[row][bit][source] is all ones if that coefficient bit is set.
template <int ROWS> struct Product {
    word masks[ROWS][8][DATA_SHARDS];
    int sources[DATA_SHARDS];
    int output_indices[ROWS];
};

// Computes the requested shards from the four syndromes. Shard i is read if bit i of `source_mask` is set, and is zero otherwise.
template <int ROWS> struct Syndrome {
    word masks[ROWS][8][PARITY_SHARDS];
    int output_indices[ROWS];
    word source_mask;
};

// Returns 0xff in each byte whose highest bit is set, and 0 in the others.
static __device__ __forceinline__ word spread_high_bits(word x) {
#ifdef TENFOUR_ON_HOST
    return ((x >> 7) & 0x01010101u) * 0xffu;
#else
    word mask;
    asm("prmt.b32 %0, %1, 0, 0xba98;" : "=r"(mask) : "r"(x));
    return mask;
#endif
}

// 2·x + y in each byte.
static __device__ __forceinline__ word gf_double_add(word x, word y) {
    return ((x << 1) & 0xfefefefeu) ^ ((spread_high_bits(x) & 0x1d1d1d1du) ^ y);
}

static __device__ __forceinline__ word gf_double(word x) { return gf_double_add(x, 0); }

// Extrapolates the values of the two parity pairs from those of the five data pairs. 22·q and 104·q share their doublings.
static __device__ __forceinline__ void extrapolate_pairs(const word x[5], word &pair5, word &pair6) {
    const word q = x[0] ^ x[1] ^ x[2] ^ x[3];
    const word q2 = gf_double(q), q4 = gf_double(q2), q8 = gf_double(q4), q16 = gf_double(q8), q32 = gf_double(q16), q64 = gf_double(q32);
    pair5 = x[4] ^ x[0] ^ x[1] ^ q2 ^ q4 ^ q16;
    pair6 = x[0] ^ x[2] ^ x[4] ^ q8 ^ q32 ^ q64;
}

static __device__ __forceinline__ void compute_parity(const word d[DATA_SHARDS], word parity[PARITY_SHARDS]) {
    const word a[5] = {d[0] ^ d[1], d[2] ^ d[3], d[4] ^ d[5], d[6] ^ d[7], d[8] ^ d[9]};
    const word b[5] = {
        d[1],
        gf_double_add(a[1], d[3]),
        gf_double_add(gf_double(a[2]), d[5]),
        gf_double_add(gf_double_add(a[3], a[3]), d[7]),
        gf_double_add(gf_double(gf_double(a[4])), d[9]),
    };
    word a5, a6, b5, b6;
    extrapolate_pairs(a, a5, a6);
    extrapolate_pairs(b, b5, b6);
    const word e5 = gf_double_add(gf_double_add(gf_double(a5), a5), b5);
    const word e6 = gf_double_add(gf_double(gf_double_add(a6, a6)), b6);
    parity[0] = a5 ^ e5;
    parity[1] = e5;
    parity[2] = a6 ^ e6;
    parity[3] = e6;
}

static __device__ __forceinline__ unsigned long long thread_vector_index() {
    return (unsigned long long)blockIdx.x * THREADS + threadIdx.x;
}

static __device__ __forceinline__ void load(word words[WORDS], const uint4 *source) {
    const uint4 vector = __ldcs(source);
    words[0] = vector.x, words[1] = vector.y, words[2] = vector.z, words[3] = vector.w;
}

static __device__ __forceinline__ void store(uint4 *destination, const word words[WORDS]) {
    const uint4 vector = {words[0], words[1], words[2], words[3]};
    __stcs(destination, vector);
}

// Computes the parity shards from the data shards.
extern "C" __global__ void __launch_bounds__(THREADS) encode(const __grid_constant__ Batch batch) {
    const Stripe &stripe = batch.stripes[blockIdx.y];
    const unsigned long long offset = thread_vector_index();
    if (offset >= stripe.vector_count) return;
    word data[DATA_SHARDS][WORDS], parity[PARITY_SHARDS][WORDS];
#pragma unroll
    for (int shard = 0; shard < DATA_SHARDS; shard++) load(data[shard], stripe.shards[shard] + offset);
#pragma unroll
    for (int w = 0; w < WORDS; w++) {
        word column[DATA_SHARDS], sums[PARITY_SHARDS];
#pragma unroll
        for (int shard = 0; shard < DATA_SHARDS; shard++) column[shard] = data[shard][w];
        compute_parity(column, sums);
#pragma unroll
        for (int row = 0; row < PARITY_SHARDS; row++) parity[row][w] = sums[row];
    }
#pragma unroll
    for (int row = 0; row < PARITY_SHARDS; row++) store(stripe.shards[DATA_SHARDS + row] + offset, parity[row]);
}

// Returns the sum of the terms times their coefficients, starting at the highest coefficient bit.
template <int TERMS>
static __device__ __forceinline__ word linear_combination(const word masks[8][TERMS], const word terms[TERMS]) {
    word sum = 0;
#pragma unroll
    for (int bit = 7; bit >= 0; bit--) {
        word selected = 0;
#pragma unroll
        for (int term = 0; term < TERMS; term++) selected ^= terms[term] & masks[bit][term];
        sum = bit == 7 ? selected : gf_double_add(sum, selected);
    }
    return sum;
}

// Reconstructs one or two shards by multiplying ten source shards with rows of the inverse matrix.
template <int ROWS> static __device__ __forceinline__ void product(const Batch &batch, const Product<ROWS> &plan) {
    const Stripe &stripe = batch.stripes[blockIdx.y];
    const unsigned long long offset = thread_vector_index();
    if (offset >= stripe.vector_count) return;
    word sources[DATA_SHARDS][WORDS], results[ROWS][WORDS];
#pragma unroll
    for (int source = 0; source < DATA_SHARDS; source++)
        load(sources[source], stripe.shards[plan.sources[source]] + offset);
#pragma unroll
    for (int w = 0; w < WORDS; w++) {
        word column[DATA_SHARDS];
#pragma unroll
        for (int source = 0; source < DATA_SHARDS; source++) column[source] = sources[source][w];
#pragma unroll
        for (int row = 0; row < ROWS; row++) results[row][w] = linear_combination<DATA_SHARDS>(plan.masks[row], column);
    }
#pragma unroll
    for (int row = 0; row < ROWS; row++) store(stripe.shards[plan.output_indices[row]] + offset, results[row]);
}

// Reconstructs three or four shards by multiplying the syndromes (recomputed XOR stored parity) with a small matrix.
template <int ROWS> static __device__ __forceinline__ void syndrome(const Batch &batch, const Syndrome<ROWS> &plan) {
    const Stripe &stripe = batch.stripes[blockIdx.y];
    const unsigned long long offset = thread_vector_index();
    if (offset >= stripe.vector_count) return;
    word shards[TOTAL_SHARDS][WORDS] = {}, results[ROWS][WORDS];
#pragma unroll
    for (int shard = 0; shard < TOTAL_SHARDS; shard++)
        if (plan.source_mask >> shard & 1) load(shards[shard], stripe.shards[shard] + offset);
#pragma unroll
    for (int w = 0; w < WORDS; w++) {
        word column[DATA_SHARDS], syndromes[PARITY_SHARDS];
#pragma unroll
        for (int shard = 0; shard < DATA_SHARDS; shard++) column[shard] = shards[shard][w];
        compute_parity(column, syndromes);
#pragma unroll
        for (int row = 0; row < PARITY_SHARDS; row++) syndromes[row] ^= shards[DATA_SHARDS + row][w];
#pragma unroll
        for (int row = 0; row < ROWS; row++)
            results[row][w] = linear_combination<PARITY_SHARDS>(plan.masks[row], syndromes);
    }
#pragma unroll
    for (int row = 0; row < ROWS; row++) store(stripe.shards[plan.output_indices[row]] + offset, results[row]);
}

extern "C" __global__ void __launch_bounds__(THREADS)
product1(const __grid_constant__ Batch batch, const __grid_constant__ Product<1> plan) { product<1>(batch, plan); }
extern "C" __global__ void __launch_bounds__(THREADS)
product2(const __grid_constant__ Batch batch, const __grid_constant__ Product<2> plan) { product<2>(batch, plan); }
extern "C" __global__ void __launch_bounds__(THREADS)
syndrome3(const __grid_constant__ Batch batch, const __grid_constant__ Syndrome<3> plan) { syndrome<3>(batch, plan); }
extern "C" __global__ void __launch_bounds__(THREADS)
syndrome4(const __grid_constant__ Batch batch, const __grid_constant__ Syndrome<4> plan) { syndrome<4>(batch, plan); }
